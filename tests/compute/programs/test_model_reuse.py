"""A worker creates its model once, for the inspection and for each mode in which it opens a job."""

from pathlib import Path

import pytest

from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.reading import PlainReader
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.registry import open_replica
from tests.support.specs import changed_spec

from .conftest import MakeProgram
from .reopening import modes_of, result_of
from .rounds import Rounds, examine_program, no_step, snapshot_of
from .sources import CNN
from .tiny import TINY

COUNTED = """
plain_model = model
def model():
    with open("made", "a") as file:
        file.write("x")
    return plain_model()
"""
OWN_OPTIMIZER = """
def optimizer(model, steps):
    adam = torch.optim.AdamW(model.parameters(), 0.01)
    return adam, torch.optim.lr_scheduler.CosineAnnealingLR(adam, steps)
"""


@pytest.fixture(params=[TINY, CNN, CNN + OWN_OPTIMIZER], ids=["numpy", "torch", "own optimizer"])
def path(make_program: MakeProgram, request: pytest.FixtureRequest) -> Path:
    if request.param != TINY:
        pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    return make_program(request.param + COUNTED)


def models_created(path: Path) -> int:
    return len((path.parent / "made").read_text())


@pytest.mark.slow
def test_reopened_job_trains_like_a_fresh_one_in_every_mode(path: Path) -> None:
    programs = ProgramLoader()
    spec, _ = examine_program(path, programs, batch=8, micro_batch=4)
    reopened = [result_of(one, programs) for one in modes_of(spec)]
    assert examine_program(path, programs, batch=8, micro_batch=4)[0].program == spec.program
    assert models_created(path) == 1
    assert reopened == [result_of(one, ProgramLoader()) for one in modes_of(spec)]


@pytest.mark.slow
def test_initial_parameters_can_come_from_the_snapshot_of_another_mode(path: Path) -> None:
    local, plain, *_ = modes_of(examine_program(path, batch=8, micro_batch=4)[0])
    for source, target in ((local, plain), (plain, local)):
        other_seed = Rounds(changed_spec(source, seed=77))
        rounds = Rounds(target)
        rounds.replica.load(snapshot_of(other_seed.replica), no_step, parameters_only=True)
        size = plain.payload_bytes
        assert rounds.state[:size].tobytes() == other_seed.state[:size].tobytes()
        rounds.step()


def test_prepared_model_is_created_again_only_for_a_different_seed(
    make_program: MakeProgram,
) -> None:
    path, programs = make_program(TINY + COUNTED), ProgramLoader()
    spec, _ = examine_program(path, batch=8)
    programs.prepare(str(path), ProgramOptions(spec.seed, spec.batch))
    open_replica(spec, programs)
    assert models_created(path) == 2
    open_replica(changed_spec(spec, seed=77), programs)
    assert models_created(path) == 3


def test_reopening_closes_the_earlier_reader(make_program: MakeProgram) -> None:
    closed = []

    class Reader(PlainReader):
        def close(self) -> None:
            closed.append(self)

    programs = ProgramLoader(ProgramHost(make_reader=Reader))
    spec, _ = examine_program(make_program(TINY), programs, batch=8)
    first, _ = (Rounds(spec, programs=programs) for _ in range(2))
    assert closed == [first.runner._reader]
