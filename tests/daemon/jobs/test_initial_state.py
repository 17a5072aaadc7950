"""Each node generates a job's initial state, and fetches it only if the digest differs."""

import numpy as np
import pytest

from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import layout_of, open_job
from tests.daemon.snapshots import filled_state

from .conftest import HOLDER, digest_of, loaded_job, run


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_generated", [True, False])
def test_initial_state_is_fetched_only_if_it_cannot_be_generated_from_the_spec(
    spec: JobSpec, is_generated: bool
) -> None:
    state = aligned_floats(layout_of(spec).state_bytes // 4).view(np.uint8)
    if is_generated:
        open_job(spec).initial_state(state)
    else:
        state[:] = np.frombuffer(filled_state(spec, 1), np.uint8)

    async def test() -> None:
        async with loaded_job(spec, state.tobytes()) as harness:
            assert await harness.state() == state.tobytes()
            assert harness.active_job.state == digest_of(state.tobytes())
            assert harness.node.fetches == (
                [] if is_generated else [(HOLDER, harness.active_job.state)]
            )

    run(test())
