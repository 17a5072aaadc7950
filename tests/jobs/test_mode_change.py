"""A loaded job changes its execution mode in the same worker."""

import numpy as np

from greedw_p2p.description.mode import LocalSgd, Reduction
from greedw_p2p.ids import NO_STATE, EntryId
from greedw_p2p.node.effects import LoadJob
from greedw_p2p.node.events import JobLoaded
from tests.daemon.snapshots import flat_state, snapshot_of

from .conftest import HOLDER, loaded_job, run


def test_worker_keeps_fetched_parameters_in_every_mode_and_trains_like_a_new_one(spec):
    local, int8 = spec.with_mode(local=LocalSgd(1)), spec.with_mode(reduction=Reduction.INT8)
    values = np.random.default_rng(0).normal(0, 0.01, local.state_bytes // 4)
    parameters = flat_state(local, snapshot_of(local, values.astype(np.float32).tobytes()))

    def state_in(mode):
        return bytes(parameters).ljust(mode.state_bytes, b"\0")

    async def test():
        async with loaded_job(local, state_in(local)) as job:
            expected = await job.round(EntryId(bytes(16)))
        async with loaded_job(spec, state_in(spec)) as job:
            pid = job.pid
            for mode in (int8, local, spec, local):
                job.jobs.load(LoadJob(mode, NO_STATE, HOLDER))
                loaded = await job.node.next(JobLoaded)
                assert (loaded.spec, job.pid) == (mode, pid)
                assert loaded.state == snapshot_of(mode, state_in(mode)).state
            job.spec = local
            assert await job.round(EntryId(bytes(16))) == expected

    run(test())
