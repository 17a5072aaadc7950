"""The schedule of the probes of the gradient noise scale, and probes of a built-in model."""

import numpy as np
import pytest
from msgspec.structs import replace

from greedw_p2p.jobs.local_sgd import noise_probe
from greedw_p2p.jobs.local_sgd.noise_probe import is_probed_round, noise_between
from greedw_p2p.jobs.local_sgd.trajectory import Trajectory
from greedw_p2p.reduction.parts import NOISE_UNIT, NoiseSums

from .test_local_sgd import STEP, open_local_sgd, piece, spec_of


@pytest.mark.parametrize("steps", [1, 2, 5, 8, 47, 48, 500])
def test_probes_add_at_most_one_gradient_in_48_and_share_rounds_with_faster_machines(
    steps: int,
) -> None:
    own, faster = ({n for n in range(128) if is_probed_round(n, s)} for s in (steps, 3 * steps))
    assert 0 < len(own) <= 128 * steps / 48
    assert own <= faster


def test_zero_and_non_finite_gradients_give_no_measurement() -> None:
    zeros, large = np.zeros(3, np.float32), np.full(3, 1e30, np.float32)
    assert noise_between(zeros, zeros) == noise_between(large, zeros + np.inf) == NoiseSums()
    assert noise_between(large, -large) == NoiseSums(1, 2 * NOISE_UNIT)
    assert NoiseSums(4, 8 * NOISE_UNIT).batches == 100


def test_probe_of_a_built_in_model_leaves_its_parameter_delta_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    results = []
    for interval in (1, 1_000):
        monkeypatch.setattr(noise_probe, "STEPS_PER_PROBE_MIN", interval)
        job = open_local_sgd(spec_of())
        job.begin_share(4 * STEP, lambda: None, extends=False)
        results.append(piece(job, 0, 0, 4 * STEP))
    (probed, probed_delta), (plain, plain_delta) = results
    assert (probed.noise.probes, plain.noise.probes) == (1, 0)
    assert 0 < probed.noise.fractions < NOISE_UNIT
    assert (probed.loss_sum, probed_delta.tobytes()) == (plain.loss_sum, plain_delta.tobytes())


def test_steps_are_not_scaled_if_a_fallback_gives_one_node_the_whole_round() -> None:
    forced = spec_of(members=4)
    chosen = forced.with_mode(local=replace(forced.mode.local, fallback_noise=500))
    trajectories = (
        (forced, forced.round_size),
        (chosen, chosen.round_size // 2),
        (chosen, chosen.round_size),
    )
    assert [Trajectory(*each).step_factor(0) for each in trajectories] == [2, 2, 1]
