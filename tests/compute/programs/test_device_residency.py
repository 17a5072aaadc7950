"""Every mode on a device other than the CPU: equal results, copies per step, and memory."""

import os
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.main_file import load
from greedw_p2p.loading.program_loader import ProgramLoader
from tests.support.device_runs import run_on_device
from tests.support.programs.takeovers import train_with_takeovers

from .conftest import MakeProgram
from .optimizers import OPTIMIZERS, assert_same_bits, plain_loop, source_of
from .rounds import Rounds, examine_program, no_step

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts")]

BUILT_IN = source_of("pass").partition("def optimizer")[0]
SAMPLE_BYTES = 6 * 4 + 8
SCALARS_BYTES_MAX = 16
"""The loss and a few flags."""


def on(device: str, path: Path, **options: object) -> Rounds:
    programs = ProgramLoader(ProgramHost(device))
    rounds = Rounds(examine_program(path, programs, **options)[0], programs=programs)
    assert rounds.replica.trainer.state.device.type == ("cpu" if device == "cpu" else "strict")
    return rounds


def compare_with_cpu(path: Path) -> None:
    for step, options in (
        ("train", {"optimizer": "adamw", "clip_norm": 0.5}),
        ("step", {"optimizer": "adam", "weight_decay": 0.1}),
        ("step", {"optimizer": "nesterov", "reduction": "int8"}),
        ("step", {"optimizer": "sgd", "reduction": "exact"}),
        ("train", {"optimizer": "momentum", "reduction": "exact", "weight_decay": 0.1}),
        ("step", {"local_steps": 2}),
    ):
        digests = set()
        for device in ("cpu", "auto"):
            rounds = on(device, path, batch=24, epochs=2, **options)
            assert rounds.replica.rounding_signature == 0
            train_with_takeovers(rounds, step)
            digests.add((rounds.replica.digest(), rounds.state.tobytes(), rounds.evaluate()))
        assert len(digests) == 1, (step, options)


def test_built_in_optimizers_give_the_cpus_bits_in_every_mode(make_program: MakeProgram) -> None:
    run_on_device(compare_with_cpu, make_program(BUILT_IN))


def compare_with_plain_loop(path: Path) -> None:
    for name in ("adadelta", "one cycle", "sequence of schedules and AveragedModel"):
        path.write_text(source_of(OPTIMIZERS[name]))
        load.cache_clear()
        rounds = on("auto", path, batch=24, micro_batch=24, epochs=2)
        train_with_takeovers(rounds)
        assert_same_bits(rounds.arrays(), plain_loop(path, rounds.spec, "strict")[0])


def test_own_optimizers_give_the_plain_loops_bits(make_program: MakeProgram) -> None:
    run_on_device(compare_with_plain_loop, make_program(""))


AVERAGE_ON_THE_HOST = """
class Average(Average):
    def __init__(self, model):
        super().__init__(model)
        self.shadow["calls"] = torch.zeros((), device=model[0].bias.device)
        self.shadow["on the host"] = torch.zeros(32)
    def step(self):
        super().step()
        self.shadow["calls"].add_(self.model[0].bias.detach()[0])
        self.shadow["on the host"].add_(self.model[0].bias.detach().cpu())
"""


def take_over(path: Path) -> None:
    rounds = on("auto", path, batch=24, epochs=2)
    train_with_takeovers(rounds)
    shadow = rounds.replica.trainer.optimizer._parts._parts[1].shadow
    assert (shadow["calls"].device.type, shadow["on the host"].device.type) == ("strict", "cpu")


def test_each_tensor_of_the_state_returns_to_its_device(make_program: MakeProgram) -> None:
    source = source_of("return optim.SGD(parameters, 0.1), Average(model)")
    run_on_device(take_over, make_program(source + AVERAGE_ON_THE_HOST))


def count_copies(path: Path) -> None:
    from tests.support.strict_device import COPIES  # noqa: PLC0415

    for options in ({}, {"reduction": "exact"}, {"reduction": "int8"}, {"clip_norm": 0.1}):
        rounds = on("auto", path, batch=32, **options)
        rounds.train()
        COPIES.reset()
        rounds.train()
        assert COPIES.bytes_to_device == 32 * SAMPLE_BYTES, (options, COPIES)
        # With exact sums, the usage counts of the parameters are read too.
        assert COPIES.bytes_to_host <= (5 if options else 1) * SCALARS_BYTES_MAX, (options, COPIES)

    rounds = on("auto", path, batch=8, local_steps=12)
    replica = rounds.replica
    replica.begin_share(96, no_step, extends=False)
    COPIES.reset()
    replica.compute(0, 0, 96, gradient=None, ready=pytest.fail)
    assert COPIES.bytes_to_device == 96 * SAMPLE_BYTES, COPIES
    assert COPIES.bytes_to_host <= 12 * SCALARS_BYTES_MAX, COPIES

    for reduction in ("float32", "exact"):  # a share of three pieces and six micro-batches
        replica = on("auto", path, batch=96, reduction=reduction).replica
        gradient = aligned_floats(replica.layout.gradient.elements)
        replica.begin_share(96, no_step, extends=False)
        COPIES.reset()
        for start in (0, 32, 64):
            replica.compute(0, start, 32, gradient=gradient if start == 64 else None, ready=id)
        assert COPIES.bytes_to_device == 96 * SAMPLE_BYTES, COPIES
        assert 0 <= COPIES.bytes_to_host - gradient.nbytes <= 6 * SCALARS_BYTES_MAX, COPIES


@pytest.mark.parametrize("source", [BUILT_IN, source_of(OPTIMIZERS["one cycle"])])
def test_only_batches_and_scalars_cross_per_step(make_program: MakeProgram, source: str) -> None:
    run_on_device(count_copies, make_program(source))


SEVERAL_BUCKETS = f"""{BUILT_IN}
def model():
    return nn.Sequential(nn.Linear(6, 256), *(nn.Linear(256, n) for n in (256, 256, 256, 3)))
"""


def count_copies_of_rounds(path: Path) -> None:
    from greedw_p2p.compute.pytorch import transfers  # noqa: PLC0415
    from tests.support.strict_device import COPIES, OVERLAPPED, STATE, Copies  # noqa: PLC0415

    expected, found = (on(device, path, batch=8).replica for device in ("cpu", "auto"))
    buckets, nbytes = len(found.trainer.state.flat.buckets), found.layout.gradient.nbytes
    assert buckets > 2

    def compare_round(number: int) -> None:
        for replica in expected, found:
            gradient = aligned_floats(replica.layout.gradient.elements)
            COPIES.reset()
            OVERLAPPED.reset()
            replica.begin_share(8, no_step, extends=False)
            assert replica.compute(number, 8 * number, 8, gradient=gradient, ready=id).is_usable
            replica.apply(number, gradient / 8)
        assert COPIES.bytes_to_device == nbytes + 8 * SAMPLE_BYTES, COPIES
        assert COPIES.bytes_to_host <= nbytes + SCALARS_BYTES_MAX, COPIES

    compare_round(0)
    assert Copies(buckets, buckets, nbytes, nbytes) == OVERLAPPED
    # The others are the inputs and the labels, and the loss.
    assert (COPIES.to_device, COPIES.to_host) == (buckets + 2, buckets + 1), COPIES

    transfers.PIECE_BYTES = 50_000
    compare_round(1)
    assert OVERLAPPED.to_device > 3 * buckets

    STATE.can_pin = False
    compare_round(2)
    assert Copies() == OVERLAPPED
    assert found.digest() == expected.digest()


def test_each_bucket_crosses_once_per_direction_through_pinned_memory_if_there_is_any(
    make_program: MakeProgram,
) -> None:
    run_on_device(count_copies_of_rounds, make_program(SEVERAL_BUCKETS))


WIDE = (
    BUILT_IN
    + """
def model():
    return nn.Sequential(nn.Linear(6, 4), nn.Linear(4, 3))

def loss(model, batch):
    wide = model[0](batch[0]).repeat(1, 10_000).tanh()
    return nn.functional.cross_entropy(model[1](wide.view(len(wide), -1, 4).mean(1)), batch[1])
"""
)


def delay_autograd_thread() -> None:
    """Let this thread preempt the device's thread when a backward pass ends, as on a busy host."""
    import torch  # noqa: PLC0415

    def lower_priority(_: object) -> None:
        os.sched_setaffinity(0, core)
        os.nice(5)

    core = {min(os.sched_getaffinity(0))}
    leaf = torch.zeros((), device="strict", requires_grad=True)
    leaf.register_hook(lower_priority)
    leaf.backward()
    os.sched_setaffinity(0, core)


def run_out_of_memory(path: Path) -> None:
    from tests.support.strict_device import STATE  # noqa: PLC0415

    delay_autograd_thread()
    expected, unlimited = on("cpu", path, batch=60, epochs=1), STATE.limit_bytes
    for _ in range(2):
        expected.train()
    assert expected.replica.trainer.runner.size_limit == 60
    for step in ("train", "step"):
        STATE.limit_bytes = unlimited
        rounds = on("auto", path, batch=60, epochs=1)
        STATE.limit_bytes = STATE.used_bytes + 12 * 160_000 * 3
        for _ in range(2):
            getattr(rounds, step)()
        assert rounds.replica.trainer.runner.size_limit == 8
        np.testing.assert_allclose(rounds.losses, expected.losses, 1e-5)
        for name, array in expected.arrays().items():
            np.testing.assert_allclose(rounds.arrays()[name], array, 1e-4, 1e-6)
    STATE.limit_bytes = unlimited
    rounds = on("auto", path, batch=60, micro_batch=60)
    STATE.limit_bytes = STATE.used_bytes + 12 * 160_000 * 3
    with pytest.raises(ProgramError, match="60 samples at a time do not fit"):
        rounds.train()


def test_micro_batches_are_halved_until_they_fit_unless_their_size_was_given(
    make_program: MakeProgram,
) -> None:
    run_on_device(run_out_of_memory, make_program(WIDE))


def run_out_of_shared_memory(path: Path) -> None:
    from greedw_p2p.compute.pytorch.training import trainer  # noqa: PLC0415
    from tests.support.strict_device import STATE  # noqa: PLC0415

    def take_alone() -> None:
        turn.is_shared, STATE.limit_bytes = False, 2**34

    expected, found = (on(device, path, batch=16, epochs=1) for device in ("cpu", "auto"))
    expected.step()
    turn = SimpleNamespace(is_shared=True, take_alone=take_alone, note_worker_step=no_step)
    trainer.DEVICE_TURN, STATE.limit_bytes = turn, STATE.used_bytes + 12 * 160_000 * 3
    found.step()
    assert not turn.is_shared
    assert found.replica.trainer.runner.size_limit == 16
    assert_same_bits(found.arrays(), expected.arrays())


def test_worker_takes_the_whole_device_before_it_halves_its_micro_batches(
    make_program: MakeProgram,
) -> None:
    run_on_device(run_out_of_shared_memory, make_program(WIDE))


def lose_device(path: Path, options: dict[str, object]) -> None:
    rounds = on("auto", path, batch=24, **options)
    rounds.replica.trainer.program.train[:] = [
        (x, y + 7) for x, y in rounds.replica.trainer.program.train
    ]
    share, metrics = rounds.share(rounds.replica, 0, 24)
    assert not metrics.is_usable
    assert "loss() in train_it.py failed" in metrics.fault
    assert not share.any()
    assert rounds.replica.is_device_lost()


@pytest.mark.parametrize("options", [{}, {"reduction": "exact"}, {"local_steps": 2}])
def test_share_reports_its_fault_after_a_failed_assertion_on_the_device(
    make_program: MakeProgram, options: dict[str, object]
) -> None:
    run_on_device(lose_device, make_program(BUILT_IN), options)


def fail_dry_run(path: Path) -> None:
    with pytest.raises(ProgramError, match="triggered a device-side assert on the samples"):
        on("auto", path, batch=24)


@pytest.mark.parametrize("part", ["train", "held_out"])
def test_bad_label_in_a_dry_run_is_explained(make_program: MakeProgram, part: str) -> None:
    source = f"""
good_data = data
def data():
    train, held_out = good_data()
    bad = 77 if {part!r} == "train" else 0
    {part}[bad] = {part}[bad][0], torch.tensor(7)
    return train, held_out
"""
    run_on_device(fail_dry_run, make_program(BUILT_IN + source))
