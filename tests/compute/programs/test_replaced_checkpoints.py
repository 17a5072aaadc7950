"""``export`` and ``predict`` work while a running job replaces its checkpoints."""

import fcntl
import json
import shutil
import signal
import threading
import time
from pathlib import Path

import msgspec
import numpy as np
import pytest

from greedw_cli.models.checkpoint_choice import load_checkpoint
from greedw_cli.models.export_program import export_program
from greedw_cli.models.predict_program import predict_with_program
from greedw_daemon.checkpoints.store import MANIFEST, STATE, CheckpointStore
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.compute.shipping.bundle import collect, digest_of, pack
from greedw_p2p.description.program_settings import ProgramSettings
from greedw_p2p.description.progress import JobState
from tests.daemon.checkpoint_victim import checkpoint_at

from .conftest import MakeProgram, RunCommand
from .rounds import Rounds, snapshot_of, spec_of
from .tiny import TINY

PREDICT = "def predict(model, batch):\n    return scores(model, batch[0])\n"


@pytest.fixture
def rounds(make_program: MakeProgram, tmp_path: Path) -> Rounds:
    """The rounds of a program that has permission to run in the state directory ``tmp_path``."""
    path = make_program(TINY + PREDICT)
    packed = pack(collect(path))
    digest = digest_of(packed)
    ProgramFiles(tmp_path, "here", lambda: False).write_packed(digest, packed, is_local=True)
    return Rounds(spec_of(path, program=ProgramSettings(digest=digest, nbytes=len(packed))))


def next_checkpoint(rounds: Rounds, state_dir: Path) -> Path:
    """Train one round and write its checkpoint."""
    rounds.step()
    spec = msgspec.structs.replace(rounds.spec, data_dir="")
    state = rounds.replica.digest()
    job = msgspec.structs.replace(JobState.started(spec, state), next_round=rounds.number)
    checkpoint = checkpoint_at(rounds.number)
    entry = msgspec.structs.replace(checkpoint.entry, job=job)
    checkpoint = msgspec.structs.replace(checkpoint, entry=entry, state=state)
    return CheckpointStore(state_dir).write(checkpoint, snapshot_of(rounds.replica))


def replace_when_read(file: Path, successor: Path, *, is_delivered: bool) -> threading.Thread:
    """Replace the checkpoint when a reader opens one of its files. A lease delays that reader."""
    leased = file.open("r+b")
    fcntl.fcntl(leased, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
    fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)

    def replace() -> None:
        with leased:
            while fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_WRLCK:
                time.sleep(0.01)
            successor.rename(file.parent.with_name(successor.name))
            shutil.rmtree(file.parent)
            if not is_delivered:
                leased.truncate()

    thread = threading.Thread(target=replace, daemon=True)
    thread.start()
    return thread


@pytest.mark.slow
@pytest.mark.parametrize("is_delivered", [True, False])
@pytest.mark.parametrize("name", [MANIFEST, STATE])
def test_export_takes_the_successor_of_a_checkpoint_that_is_replaced_while_it_is_read(
    rounds: Rounds, run_greedw: RunCommand, tmp_path: Path, name: str, is_delivered: bool
) -> None:
    first, second = next_checkpoint(rounds, tmp_path), next_checkpoint(rounds, tmp_path / "later")
    writer = replace_when_read(first / name, second, is_delivered=is_delivered)
    output = tmp_path / "model.npz"
    done = run_greedw("export", "--state-dir", tmp_path, "-o", output, "--json")
    writer.join(30)
    (warning,) = done.stderr.splitlines()
    assert (done.returncode, "these weights are from round 2 of" in warning) == (0, True)
    assert json.loads(done.stdout)["round"] == 2
    with np.load(output) as arrays:
        np.testing.assert_array_equal(arrays["weights"], rounds.arrays()["weights"])


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_program_does_not_need_the_directory_of_its_checkpoint(
    rounds: Rounds, tmp_path: Path
) -> None:
    directory = next_checkpoint(rounds, tmp_path)
    loaded = load_checkpoint(tmp_path, None)
    shutil.rmtree(directory)
    arrays = export_program(tmp_path, loaded, tmp_path / "model.npz", with_optimizer_state=False)
    assert sorted(arrays) == ["bias", "weights"]
    assert len(predict_with_program(tmp_path, loaded, ()).entries) == 40
