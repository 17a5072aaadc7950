"""Blocking connections to the local daemon's rank socket. Each belongs to one thread at a time."""

import mmap
import os
import socket
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

from greedw_daemon.ranks import protocol
from greedw_daemon.ranks.protocol import LENGTH_BYTES, LocalMessage, RankSettings
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.cluster.ranks.sums import (
    ALIGNMENT_BYTES,
    LABEL_CHARS_MAX,
    LANES,
    SUM_BYTES_MAX,
    RankUsage,
    Sum,
    SumKind,
)
from greedw_p2p.errors import DaemonError

_Reply = TypeVar("_Reply")

_TIMEOUT_S_MAX: Final = 2**31 // 1000
"""poll takes 32 bits of milliseconds, so a longer timeout can wrap around to a short one."""


class Connection:
    """Sends and receives messages. All methods raise DaemonError if the daemon is gone."""

    def __init__(self, state_dir: bytes) -> None:
        self.socket: Final = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(None)  # a script may have set a default
        self.descriptors: Final[list[int]] = []
        try:
            directory = os.open(state_dir, os.O_DIRECTORY)  # a socket's path must be short
            try:
                self.socket.connect(str(descriptor_path(directory) / protocol.SOCKET_NAME))
            finally:
                os.close(directory)
        except OSError as error:
            self.close()
            raise _daemon_gone() from error

    def send(self, message: LocalMessage) -> None:
        """Send a message."""
        try:
            self.socket.sendall(protocol.encode(message))
        except OSError as error:
            raise _daemon_gone() from error

    def receive(self) -> LocalMessage:
        """Wait for a message."""
        return protocol.decode(self._read(int.from_bytes(self._read(LENGTH_BYTES))))

    def call(self, message: LocalMessage, expected: type[_Reply]) -> _Reply:
        """Send a request and return its reply."""
        self.send(message)
        return self._reply(expected)

    def _reply(self, expected: type[_Reply]) -> _Reply:
        reply = self.receive()
        if isinstance(reply, protocol.LocalFailure):
            raise DaemonError(reply.text, hint=reply.hint)
        assert isinstance(reply, expected), f"{reply} is no {expected.__name__}"
        return reply

    def close(self) -> None:
        """Close the connection."""
        self.socket.close()

    def _read(self, nbytes: int) -> bytearray:
        received = bytearray()
        while len(received) < nbytes:
            try:
                part, descriptors, _, _ = socket.recv_fds(self.socket, nbytes - len(received), 1)
            except ConnectionError as error:
                raise _daemon_gone() from error
            if not part:
                raise _daemon_gone()
            received += part
            self.descriptors.extend(descriptors)
        return received


class RankConnection(Connection):
    """A connection of any process of a rank."""

    def __init__(self, settings: RankSettings, *, sums: bool = False) -> None:
        super().__init__(settings.state_dir)
        attach = protocol.Attach(settings.run, settings.restarts, settings.rank, sums)
        self._attached = self.call(attach, protocol.Attached)

    def ask_origin(self, requests: Sequence[bytes]) -> tuple[bytes, ...]:
        """Return the supervisor's replies to file requests. It serves each once, in any order."""
        return self.call(protocol.FileMessages(tuple(requests)), protocol.FileMessages).payloads

    def notify(self, text: str) -> None:
        """Print a line in the user's terminal, unless any rank has sent the same line."""
        self.send(protocol.Notice(text))

    def refuse(self, text: str, hint: str = "") -> None:
        """End the run with an error that a restart would repeat."""
        self.call(protocol.LocalFailure(text, hint), protocol.Notice)


class SumResult(NamedTuple):
    """A sum's bytes, which must not be changed and are valid until its lane is used again."""

    data: memoryview
    lost: tuple[int, ...]


class SumConnection(RankConnection):
    """The connection of a rank's process group. ``usage`` accompanies the next sum."""

    def __init__(self, settings: RankSettings) -> None:
        super().__init__(settings, sums=True)
        self._memory = memoryview(mmap.mmap(self.descriptors[0], 0))
        os.close(self.descriptors.pop())
        self._lane = self._attached.lane
        self._sizes = deque[int]()
        self.usage = RankUsage()

    @property
    def input(self) -> memoryview:
        """The shared memory for this rank's part of the next sum."""
        assert len(self._sizes) < LANES, "a lane is free"
        return self._memory[(self._attached.region + self._lane) * SUM_BYTES_MAX :][:SUM_BYTES_MAX]

    def begin(self, kind: SumKind, nbytes: int, label: str) -> None:
        """Begin to sum the first bytes of all ranks' inputs; raises DaemonError."""
        padded = max(-(-nbytes // ALIGNMENT_BYTES), 1) * ALIGNMENT_BYTES
        self.input[nbytes:padded] = bytes(padded - nbytes)
        self.send(protocol.StartSum(Sum(kind, padded, label[:LABEL_CHARS_MAX]), self.usage))
        self._lane = (self._lane + 1) % LANES
        self._sizes.append(nbytes)

    def finish(self, timeout_s: float | None) -> SumResult:
        """Wait for the oldest open sum; raises TimeoutError and DaemonError."""
        try:
            self.socket.settimeout(timeout_s and min(timeout_s, _TIMEOUT_S_MAX))
            done = self._reply(protocol.SumDone)
        except TimeoutError:
            self.socket.shutdown(socket.SHUT_RDWR)  # the late reply would answer the next sum
            raise
        nbytes = self._sizes.popleft()
        return SumResult(self._memory[done.region * SUM_BYTES_MAX :][:nbytes], done.lost)


def _daemon_gone() -> DaemonError:
    return DaemonError(
        "the daemon on this machine has stopped, or has ended the run",
        hint="greedw status and greedw logs have the details",
    )
