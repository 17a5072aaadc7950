"""The losses and states of a script's job, kept on disk until the user's process has read them.

Each member keeps them in ``scripts/<job>/`` in its state directory, so a node that was down can
fetch them from any other:

- ``losses`` has one float64 per step. All-zero bytes mark a step that this node did not see. With
  local SGD, each step has the mean loss of its round.
- ``<step>.safetensors`` is the state after a kept step, usually a hard link to its checkpoint.
- ``released`` holds the step before which no state is needed any more.
"""

import asyncio
import contextlib
import os
import shutil
import struct
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import xxhash

from greedw_daemon.checkpoints.store import STATE
from greedw_daemon.history.metrics_log import JOBS_KEPT, RoundMetrics
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.snapshots import fetch_snapshot
from greedw_daemon.network.content import Content
from greedw_daemon.runs.step_losses import LOSS, stored_losses
from greedw_daemon.system import proc_files
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import CheckpointError, PeerError
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.snapshot import Snapshot
from greedw_p2p.wire.messages import StatesReleased

DIRECTORY: Final = "scripts"
ALL_STEPS: Final = 2**40
"""The step that releases all states of a job."""

_UNKNOWN: Final = bytes(LOSS.size)
_BLOCK_STEPS: Final = 4096
"""Number of losses that are fetched at a time."""

_CONTENT_NAME: Final = struct.Struct(">4s8sI")
"""A content name: its kind, the hash of the job's id, and a step or a block of losses."""

_STATE_KIND, _LOSSES_KIND = b"stat", b"loss"

log = get_logger()


class ScriptFiles:
    """The files of one job. All methods block."""

    def __init__(self, state_dir: Path, job: str) -> None:
        self.directory: Final = state_dir / DIRECTORY / job
        self._losses, self._released = self.directory / "losses", self.directory / "released"

    def loss_of(self, step: int) -> float | None:
        """Return the loss of a step, counted from 1; None if this node lacks it."""
        stored = self.read_losses(step - 1, 1)
        return None if stored == _UNKNOWN else LOSS.unpack(stored)[0]

    def read_losses(self, first: int, count: int) -> bytes:
        """Return the stored form of ``count`` losses, after the first ``first``."""
        content = b""
        with contextlib.suppress(OSError), self._losses.open("rb", buffering=0) as file:
            content = os.pread(file.fileno(), count * LOSS.size, first * LOSS.size)
        return content.ljust(count * LOSS.size, b"\0")

    def write_losses(self, losses: Iterable[tuple[int, bytes]]) -> None:
        """Store the losses of some steps; raises OSError."""
        self._create()
        descriptor = os.open(self._losses, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            for step, stored in losses:
                os.pwrite(descriptor, stored, (step - 1) * LOSS.size)
        finally:
            os.close(descriptor)

    def state_path(self, step: int) -> Path:
        """Return the path of the state after a step. A file at that path is complete."""
        return self.directory / f"{step}.safetensors"

    def add_state(self, step: int, source: Path) -> None:
        """Link or copy a state file, unless its step is released; raises OSError."""
        if step < self.released_step():
            return
        self._create()
        temporary = self.directory / f".new-{step}"
        temporary.unlink(missing_ok=True)
        try:
            os.link(source, temporary, follow_symlinks=True)
        except OSError:  # the file is unnamed, or the file system has no hard links
            shutil.copyfile(source, temporary)
        temporary.replace(self.state_path(step))
        temporary.unlink(missing_ok=True)  # renaming a link onto the same file leaves both names

    def release(self, step: int) -> None:
        """Delete the states before a step, now and when they are added; raises OSError."""
        if step > self.released_step() and self.directory.is_dir():
            self._released.write_text(str(step))
            for path in self.directory.glob("*.safetensors"):
                if path.stem.isdecimal() and int(path.stem) < step:
                    path.unlink(missing_ok=True)

    def released_step(self) -> int:
        """Return the step before which no state is needed."""
        try:
            return int(self._released.read_text())
        except (OSError, ValueError):
            return 0

    def _create(self) -> None:
        """Create the directory, and delete those of the oldest jobs."""
        if not self.directory.is_dir():
            self.directory.parent.mkdir(mode=0o700, exist_ok=True)
            jobs = sorted(self.directory.parent.iterdir(), key=lambda path: -path.stat().st_mtime)
            for path in jobs[JOBS_KEPT - 1 :]:
                shutil.rmtree(path, ignore_errors=True)
            self.directory.mkdir(mode=0o700, exist_ok=True)


class ScriptResults:
    """Records, serves and fetches the results of scripts' jobs. One thread does all writing."""

    def __init__(self, context: JobContext, peers: Callable[[], Iterable[NodeId]]) -> None:
        self._context, self._peers = context, peers
        self._writer = ThreadPoolExecutor(1, "script-results")
        self._served: tuple[bytes, Snapshot] | None = None
        self._last_error = ""

    def record_rounds(self, spec: JobSpec, rounds: Sequence[RoundMetrics]) -> None:
        """Store the losses of committed rounds as the script's framework would compute them."""
        if spec.script is None:
            return
        losses = stored_losses(spec, spec.script, rounds)
        self._writer.submit(self._write, lambda: self._files(spec.id).write_losses(losses))

    def keep_checkpoint(self, checkpoint: Checkpoint, path: Path) -> None:
        """Keep a checkpoint's state if its script needs it. Blocks; call it before pruning."""
        if (job := checkpoint.entry.job) and job.spec.keeps_state_after(job.next_round):
            files, step = self._files(job.spec.id), job.spec.steps_before(job.next_round)
            self._writer.submit(self._write, lambda: files.add_state(step, path / STATE)).result()

    def release(self, job: JobId, step: int) -> None:
        """Delete a job's states before a step."""
        self._served = None
        self._writer.submit(self._write, lambda: self._files(job).release(step))

    def repeat_releases(self, send: Callable[[StatesReleased], None]) -> None:
        """Send this node's releases to a peer that has connected, as it may have missed them."""
        loop = asyncio.get_running_loop()

        def read() -> None:
            for path in (self._context.state_dir / DIRECTORY).glob("*"):
                if step := self._files(JobId(path.name)).released_step():
                    loop.call_soon_threadsafe(send, StatesReleased(JobId(path.name), step))

        self._writer.submit(self._write, read)

    def content(self, name: bytes) -> Content | None:
        """Return the state or the block of losses that a peer requests, or None."""
        if self._served is not None and self._served[0] == name:
            return self._served[1]
        if len(name) != _CONTENT_NAME.size or not name.startswith((_STATE_KIND, _LOSSES_KIND)):
            return None
        kind, job_hash, number = _CONTENT_NAME.unpack(name)
        with contextlib.suppress(OSError, CheckpointError):
            for path in (self._context.state_dir / DIRECTORY).iterdir():
                files = self._files(JobId(path.name))
                if _hash_of(path.name) == job_hash and kind == _LOSSES_KIND:
                    return memoryview(files.read_losses(number * _BLOCK_STEPS, _BLOCK_STEPS))
                if _hash_of(path.name) == job_hash:
                    descriptor = os.open(files.state_path(number), os.O_RDONLY | os.O_CLOEXEC)
                    self._served = name, Snapshot(descriptor)
                    return self._served[1]
        return None

    async def fetch_loss(self, job: JobId, step: int) -> list[str]:
        """Fetch the losses around a step from the peers; return the failures if none has it."""
        files, block, failures = self._files(job), (step - 1) // _BLOCK_STEPS, list[str]()
        name, first = _CONTENT_NAME.pack(_LOSSES_KIND, _hash_of(job), block), block * _BLOCK_STEPS
        for peer in tuple(self._peers()):
            content = bytearray(_BLOCK_STEPS * LOSS.size)
            try:
                await self._context.fetch(peer, name, memoryview(content), was_available=True)
            except PeerError as error:
                failures.append(str(error))
                continue
            parts = (
                bytes(content[at : at + LOSS.size]) for at in range(0, len(content), LOSS.size)
            )
            known = {first + n: part for n, part in enumerate(parts, 1) if part != _UNKNOWN}
            await self._run(files.write_losses, known.items())
            if step in known:
                return []
        return failures

    async def fetch_state(self, job: JobId, step: int) -> list[str]:
        """Fetch the state after a step from a peer; return the failures if none delivers it."""
        context, failures = self._context, list[str]()
        name = _CONTENT_NAME.pack(_STATE_KIND, _hash_of(job), step)
        for peer in tuple(self._peers()):
            try:
                found = await fetch_snapshot(
                    context, peer, name, context.state_dir, was_available=True
                )
            except PeerError as error:
                failures.append(str(error))
                continue
            await self._run(
                self._files(job).add_state, step, proc_files.descriptor_path(found.descriptor)
            )
            return []
        return failures

    async def flush(self) -> None:
        """Wait for the pending writes."""
        await self._run(lambda: None)

    def _files(self, job: JobId) -> ScriptFiles:
        return ScriptFiles(self._context.state_dir, job)

    async def _run(self, write: Callable[..., None], *arguments: object) -> None:
        await asyncio.wrap_future(self._writer.submit(self._write, lambda: write(*arguments)))

    def _write(self, write: Callable[[], None]) -> None:
        """Write, and log a failure once: other members have the same results."""
        try:
            write()
        except OSError as error:
            if error.strerror != self._last_error:
                log.warning("script results not written", reason=str(error))
            self._last_error = error.strerror or ""


def _hash_of(job: str) -> bytes:
    return xxhash.xxh3_64_digest(job.encode(errors="replace"))
