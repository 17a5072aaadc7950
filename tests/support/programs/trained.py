"""Fixtures that store a trained program for ``greedw predict`` and ``greedw export``."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.programs.files import ProgramFiles
from greedw_p2p.compute.shipping.bundle import collect, digest_of, pack
from greedw_p2p.description.program_settings import ProgramSettings
from greedw_p2p.description.progress import JobState
from tests.compute.programs.conftest import MakeProgram
from tests.compute.programs.rounds import Rounds, snapshot_of, spec_of
from tests.daemon.checkpoint_victim import checkpoint_at

Train = Callable[[str], Rounds]


@pytest.fixture
def state_dir(tmp_path: Path) -> Path:
    return tmp_path / "state"


@pytest.fixture
def train(make_program: MakeProgram, state_dir: Path) -> Train:
    """Return a function that trains a program for two rounds and fills the state directory."""

    def train_program(source: str) -> Rounds:
        path = make_program(source)
        packed = pack(collect(path))
        digest = digest_of(packed)
        ProgramFiles(state_dir, "here", lambda: False).write_packed(digest, packed, is_local=True)
        settings = ProgramSettings(digest=digest, nbytes=len(packed))
        rounds = Rounds(spec_of(path, program=settings))
        rounds.step()
        rounds.step()
        spec = msgspec.structs.replace(rounds.spec, data_dir="")
        state = rounds.replica.digest()
        job = msgspec.structs.replace(JobState.started(spec, state), next_round=2)
        checkpoint = checkpoint_at(2)
        entry = msgspec.structs.replace(checkpoint.entry, job=job)
        checkpoint = msgspec.structs.replace(checkpoint, entry=entry, state=state)
        CheckpointStore(state_dir).write(checkpoint, snapshot_of(rounds.replica))
        return rounds

    return train_program


def json_output(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert done.returncode == 0, done.stderr
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer
