"""Entry ids, stored checkpoints and suspended workers for tests of a daemon's jobs."""

import os
import signal
from pathlib import Path

import msgspec

from greedw_daemon.checkpoints import manifest
from greedw_daemon.checkpoints.store import StoredCheckpoint
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, EntryId
from tests.daemon.checkpoint_victim import checkpoint_at
from tests.daemon.jobs.conftest import JobHarness


def entry(number: int) -> EntryId:
    return EntryId(number.to_bytes(16, "big"))


def freeze(harness: JobHarness) -> None:
    os.kill(harness.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, harness.pid, os.WSTOPPED | os.WNOWAIT)


def stored_after(spec: JobSpec, rounds: int) -> StoredCheckpoint:
    """Return the checkpoint of a job that was evaluated after ``rounds`` rounds."""
    job = JobState.started(spec, NO_STATE).after_round(1.0, rounds).after_evaluation(0.5)
    base = checkpoint_at(1)
    entry = msgspec.structs.replace(base.entry, job=job)
    checkpoint = Checkpoint(entry, base.view, base.state, base.trail)
    hashes = manifest.FileHashes("state", 0, "", 0, base.state.hex())
    described = manifest.describe(checkpoint, hashes, number=1, written_s=1)
    return StoredCheckpoint(path=Path("checkpoint"), manifest=described, checkpoint=checkpoint)
