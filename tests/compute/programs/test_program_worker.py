"""A real worker process computes a program's rounds."""

import os
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING

import psutil
import pytest
import uvloop

from greedw_daemon.worker.messages import Applied, Apply, Compute
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import DataSetError
from greedw_p2p.ids import Ballot, EntryId, EntryIndex, NodeId
from greedw_p2p.reduction.parts import UnitRun
from tests.daemon.worker.conftest import share, start_worker  # noqa: F401 - a fixture
from tests.support.forked_process import fork_server

from .conftest import MakeProgram
from .rounds import Rounds, spec_of
from .sources import CNN

if TYPE_CHECKING:
    from tests.daemon.worker.conftest import StartWorker

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

ENTRY = EntryId(b"1" * 16)

pytestmark = pytest.mark.usefixtures("fork_workers")


@pytest.fixture(scope="module", autouse=True)
def _fork_with_torch(fork: None) -> Iterator[None]:
    """Fork the workers from a process that has loaded PyTorch, which takes two seconds."""
    with fork_server(["greedw_daemon.worker.main"], libraries=["torch.nn"]):
        yield


def test_worker_process_computes_the_same_state_and_gradient_as_the_job_itself(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
) -> None:
    spec = spec_of(make_program(CNN))
    rounds = Rounds(spec)
    initial, result = rounds.replica.digest(), rounds.mean()
    rounds.step()
    expected = rounds.sum([(0, 2)])

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            first = await worker.prepare(spec, initialise=True)
            assert first == initial
            worker.memory.results[2][:] = result
            worker.send(Apply(ENTRY, 0, 2))
            ballot = Ballot(0, NodeId("0" * 32))
            runs = (UnitRun(16, 8),)
            worker.send(Compute(EntryIndex(2), ballot, 1, runs, extends=False))
            await recorder.until(lambda: recorder.computed)
            assert recorder.all(Applied) == [Applied(ENTRY, rounds.replica.digest())]
            assert worker.memory.own_sum.tobytes() == expected.tobytes()

    uvloop.run(main())


SLOW = CNN.replace(
    "        return torch.roll", "        time.sleep(0.001)\n        return torch.roll"
)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, None], ids=["killed", "stopped"])
def test_loaders_give_bit_identical_gradients_and_exit_with_the_worker(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
    number: signal.Signals | None,
) -> None:
    spec = spec_of(make_program(f"import time\n{SLOW}"))
    rounds = Rounds(spec)

    async def main() -> None:
        async with start_worker(1, WorkerResources(loaders=2)) as (worker, recorder):
            await worker.prepare(spec, initialise=True)
            for rounds.number in range(spec.rounds):
                start, stop = spec.batch_range(rounds.number)
                worker.send(share((start, stop - start), round_number=rounds.number))
                await recorder.until(lambda: len(recorder.computed) > rounds.number)
                assert worker.memory.own_sum.tobytes() == rounds.sum().tobytes()
            loaders = psutil.Process(worker.pid).children()
            assert loaders
            if number is None:
                await worker.stop()
            else:
                os.kill(worker.pid, number)
        assert psutil.wait_procs(loaders, timeout=30)[1] == []

    uvloop.run(main())


@pytest.mark.slow
def test_program_uses_the_configured_number_of_threads(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
) -> None:
    path = make_program(CNN + "raise ValueError(f'has {torch.get_num_threads()} threads')")
    threads = min(2, os.cpu_count() or 1)  # PyTorch uses at most one thread per processor

    async def main() -> None:
        async with start_worker(2, WorkerResources()) as (worker, _):
            with pytest.raises(DataSetError, match=f"has {threads} threads"):
                await worker.probe_data(PROGRAM, str(path))

    uvloop.run(main())


def test_program_is_rejected_if_the_configured_device_is_missing(
    start_worker: "StartWorker",  # noqa: F811
    make_program: MakeProgram,
) -> None:
    path = make_program(CNN)

    async def main() -> None:
        async with start_worker(1, WorkerResources(device="cuda:77")) as (worker, _):
            with pytest.raises(DataSetError, match="cannot compute on 'cuda:77'"):
                await worker.probe_data(PROGRAM, str(path))

    uvloop.run(main())
