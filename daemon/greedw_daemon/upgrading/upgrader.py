"""Switching to the installed build: trial starts on this node and its peers, and the restart.

Rules:

1. A machine restarts only after the installed build has started once there, next to the running
   daemon. A broken build is thus detected while everything still works.
2. A peer runs a trial on request. Concurrent requests share one trial.
3. A machine that missed an upgrade restarts automatically once the cluster's version is installed
   on it. A build that does not start is tried only once.
4. The restart message names an entry. A node ends its incarnation once it has committed that entry
   (``node/recovery/reincarnation.py``).
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.upgrading.installation import installation_of_process, installed_build
from greedw_p2p.config import Member
from greedw_p2p.ids import EntryIndex, MemberId, NodeId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.wire.messages import (
    ContentMessage,
    RestartAfter,
    UpgradeCheck,
    UpgradeCheckResult,
    UpgradeMessage,
)

TRIAL_S: Final = 240.0
"""Trial timeout: enough to recompile all kernels with a small CPU share on a busy machine."""

RESPONSE_S: Final = TRIAL_S + 10.0
RESEND_S: Final = 5.0

_LAST_LINES: Final = 3

log = get_logger()


class Trial(msgspec.Struct, frozen=True):
    """A machine's running and installed builds, and the error if the latter does not start."""

    running: str
    installed: str
    failure: str = ""


class Upgrader:
    """Runs trial starts of the installed build, and sends and handles restart messages."""

    def __init__(
        self,
        send: Callable[[MemberId, ContentMessage, bytes], None],
        restart: Callable[[EntryIndex], None],
        *,
        kinds: Callable[[], tuple[str, ...]] = tuple,
        start: "Callable[[tuple[str, ...]], Awaitable[str]] | None" = None,
        obstacle: "Callable[[str], Awaitable[str]] | None" = None,
        response_s: float = RESPONSE_S,
    ) -> None:
        """Set up the upgrader; ``restart`` ends this node's incarnation after a given entry.

        ``kinds`` returns the kinds of the running jobs. ``start`` runs a trial of the installed
        build, which also prepares that build for those job kinds. ``obstacle`` returns why a
        running job could not continue with a build.
        """
        self._send = send
        self._restart = restart
        self._start = start_installed if start is None else start
        self._kinds = kinds
        self._obstacle = obstacle
        self._response_s = response_s
        self._request_number = 0
        self._pending_trials: dict[tuple[MemberId, int], asyncio.Future[Trial]] = {}
        self._requests_in_progress: set[tuple[MemberId, int]] = set()
        self._trial: asyncio.Task[Trial] | None = None
        self._passed_builds: set[str] = set()
        """Builds that passed a trial on this machine and need no further one."""
        self._followed_build = ""
        """The last build that this node tried automatically because its peers had upgraded."""

        self._tasks = TaskSet()

    async def request_trials(self, peers: Iterable[Member]) -> dict[NodeId, Trial | None]:
        """Request a trial from each peer; the result is None for peers that do not respond."""
        self._request_number += 1
        loop, number = asyncio.get_running_loop(), self._request_number
        waiting = {(peer.id, number): loop.create_future() for peer in peers}
        self._pending_trials |= waiting
        deadline_s = loop.time() + self._response_s
        try:
            while pending := [key for key, answer in waiting.items() if not answer.done()]:
                left_s = deadline_s - loop.time()
                if left_s <= 0:
                    break
                for peer, _ in pending:  # resend, because a connection may have broken
                    self._send(peer, UpgradeCheck(number), b"")
                answers = [waiting[key] for key in pending]
                await asyncio.wait(answers, timeout=min(left_s, RESEND_S))
        finally:
            for key in waiting:
                del self._pending_trials[key]
        return {
            peer.node: answer.result() if answer.done() else None
            for (peer, _), answer in waiting.items()
        }

    async def local_trial(self) -> Trial:
        """Test the installed build, and the environments of this machine's jobs."""
        trial = await self._shared_trial()
        if trial.failure or trial.installed == trial.running or self._obstacle is None:
            return trial
        failure = await self._obstacle(trial.installed)
        return Trial(trial.running, trial.installed, failure[:TEXT_CHARS_MAX])

    async def _shared_trial(self) -> Trial:
        """Run a trial of the build installed on this machine, or join the one in progress."""
        if self._trial is None or self._trial.done():
            self._trial = asyncio.get_running_loop().create_task(self._run_trial(), name="trial")
        return await asyncio.shield(self._trial)

    def follow(self) -> None:
        """Restart only this node, if a different build is installed and passes a trial."""
        if installation_of_process().has_changed():
            build = installed_build()
            if build != self._followed_build:
                self._followed_build = build
                self._tasks.start(self._follow(), "follow the others")

    async def _follow(self) -> None:
        trial = await self._shared_trial()
        if not trial.failure and trial.installed != trial.running:
            log.info("restarting as the others have", installed=trial.installed)
            self._restart(EntryIndex(0))

    def restart_all(self, members: Iterable[MemberId], after: EntryIndex) -> None:
        """Make the given members and this node restart after an entry."""
        for member in members:
            self._send(member, RestartAfter(after), b"")
        self._restart(after)

    def on_message(self, sender: Member | None, message: UpgradeMessage) -> None:
        """Handle a peer's request or response. ``sender`` is None if the peer has disconnected."""
        if sender is None:
            return
        match message:
            case UpgradeCheck(number):
                if (sender.id, number) not in self._requests_in_progress:
                    self._requests_in_progress.add((sender.id, number))
                    self._tasks.start(self._respond(sender.id, number), f"trial for {sender.name}")
            case UpgradeCheckResult():
                waiting = self._pending_trials.get((sender.id, message.number))
                if waiting is not None and not waiting.done():
                    trial = Trial(message.running, message.installed, message.failure)
                    waiting.set_result(trial)
            case RestartAfter(index):
                log.info("restart asked for", by=sender.name, after=index)
                self._restart(index)

    async def close(self) -> None:
        """Cancel the trial and the tasks in progress."""
        if self._trial is not None:
            self._trial.cancel()
            await asyncio.wait((self._trial,))
        await self._tasks.close()

    async def _respond(self, to: MemberId, number: int) -> None:
        try:
            trial = await self.local_trial()
        finally:
            self._requests_in_progress.discard((to, number))
        self._send(
            to, UpgradeCheckResult(number, trial.running, trial.installed, trial.failure), b""
        )

    async def _run_trial(self) -> Trial:
        running = installation_of_process().running
        installed = await asyncio.to_thread(installed_build)
        if installed == running or installed in self._passed_builds:
            return Trial(running, installed)
        log.info("trying what is installed", installed=installed, running=running)
        failure = await self._start(self._kinds())
        if failure:
            log.error("what is installed does not start", installed=installed, reason=failure)
        else:
            self._passed_builds.add(installed)
        return Trial(running, installed, failure)


async def start_installed(kinds: tuple[str, ...] = ()) -> str:
    """Run a trial start of the installed build; return the error, or "" on success."""
    try:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *_path_option(),
            "-m",
            "greedw_daemon.trial",
            *kinds,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except OSError as error:  # the interpreter was also replaced, or memory is exhausted
        return f"{sys.executable} cannot be started: {error.strerror}"
    try:
        async with asyncio.timeout(TRIAL_S):
            out, err = await process.communicate()
    except TimeoutError:
        return f"it did not start within {TRIAL_S:.0f} s"
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode == 0 and _is_trial_output(out):
        return ""
    error_lines = err.decode(errors="replace").strip().splitlines()[-_LAST_LINES:]
    reason = " / ".join(line.strip() for line in error_lines) or f"exit code {process.returncode}"
    return reason[-TEXT_CHARS_MAX:]


def _path_option() -> tuple[str, ...]:
    """Return the interpreter options that give the trial this process's import path.

    ``-m`` searches the working directory first, which is correct only if the daemon does too.
    """
    try:
        return () if str(Path.cwd()) in sys.path else ("-P",)
    except OSError:  # the directory was deleted
        return ("-P",)


def _is_trial_output(out: bytes) -> bool:
    try:
        return "protocol" in json.loads(out.splitlines()[-1])
    except (ValueError, IndexError, TypeError):
        return False
