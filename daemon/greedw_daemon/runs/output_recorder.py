"""Copies a command's output from a pipe to its run's file, within the ``free-disk`` limit.

Output that cannot be stored leaves a *gap*. The gap's last bytes wait in memory until there is room
or the command ends, because they have its result or its error. The pipe's content at the command's
end counts as a record, so that the run can close.
"""

import contextlib
import os
import select
import signal
import threading
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto
from pathlib import Path
from typing import Final, Protocol

from greedw_daemon.runs import emergency_space
from greedw_p2p.compute.programs.marked_lines import marked
from greedw_p2p.disk_limit import growth_bytes, missing_bytes, wait_for_room
from greedw_p2p.limits import KIB, MIB, OUTPUT_ROOM_PARTS, OUTPUT_TAIL_BYTES
from greedw_p2p.sizes import format_size

_READ_BYTES: Final = MIB
"""At least the capacity of a pipe, so that one read empties it."""

_LAST_BYTES_MAX: Final = 128 * KIB
"""More than a pseudo-terminal holds. A background process may never stop writing."""

_SMALL_OUTPUT_BYTES: Final = MIB
_RETRY_S: Final = 1.0
_EVICTION_S: Final = 5.0
"""Time for the daemon to make room."""

_NO_ROOM: Final = "the disk has too little space above its free-disk limit"


class Shortage(Enum):
    """A recorder's responses to a lack of room."""

    WAIT = auto()
    """The pipe fills up and blocks the command, so no output is lost."""

    OMIT = auto()
    """The command continues, and its output leaves most of the room to its results."""


class OutputFilter(Protocol):
    """Changes a stream, and may hold back its newest bytes."""

    def output(self, data: bytes, /) -> bytes:
        """Return the next part."""
        ...

    def rest(self) -> bytes:
        """Return the end."""
        ...


class OutputRecorder:
    """Records one stream in a thread. ``loss`` describes its first gap; it may be empty."""

    def __init__(
        self,
        run: Path,
        target: int,
        is_canceled: Callable[[], bool],
        *,
        shortage: Shortage = Shortage.WAIT,
        ends: tuple[int, int] | None = None,
        filters: Sequence[OutputFilter] = (),
        notices: int = 2,
    ) -> None:
        """Prepare the recording.

        Args:
            run: the directory of the run.
            target: the stream's file.
            is_canceled: whether the command must end, so that it may no longer be blocked.
            shortage: the response to a lack of room.
            ends: the two ends of a pseudo-terminal; by default those of a new pipe.
            filters: applied in order.
            notices: the file for greedw's own lines.
        """
        self.loss = ""
        self._run, self._target, self._is_canceled = run, target, is_canceled
        self._shortage, self._filters, self._notices = shortage, filters, notices
        self._source, self.pipe = ends or os.pipe()
        self._is_finishing = False
        self._wakeup: tuple[int, ...] = ()
        """The ends of a pipe with which ``finish`` ends the thread's wait."""

        self._tail = b""
        self._omitted_bytes = 0
        self._problem = ""
        self._retry_s = 0.0
        self._thread = threading.Thread(target=self._copy, daemon=True)

    def start(self) -> None:
        """Start copying, after the command has inherited ``pipe``."""
        os.close(self.pipe)
        self._wakeup = os.pipe()
        self._thread.start()

    def finish(self) -> None:
        """Record the rest of the output, without waiting for the command's background processes."""
        self._is_finishing = True
        for end in self._wakeup[1:]:
            os.write(end, b"\0")
        self._thread.join()
        ends, self._wakeup = self._wakeup, ()
        for end in ends:
            os.close(end)

    def detach(self) -> None:
        """After ``finish``, fork a reader for background processes, which would get SIGPIPE."""
        poll = select.poll()
        poll.register(self._source, select.POLLIN)
        if poll.poll(0) == [(self._source, select.POLLHUP)] or os.fork():
            return
        try:
            self._source = os.dup2(self._source, 0)
            os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # including the run's lock
            self._is_finishing, self._is_canceled = False, lambda: True
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            self._copy()
        finally:
            os._exit(0)

    def notify(self, text: str) -> None:
        """Add a line of greedw to the output, as far as the disk allows."""
        with contextlib.suppress(OSError):
            emergency_space.write_output(self._run, self._notices, marked(text))

    def _copy(self) -> None:
        while not self._is_finishing and (data := self._read(_RETRY_S)) is not None:
            self._record(self._filtered(data))
            self._retry()
        last_bytes = 0
        while last_bytes < _LAST_BYTES_MAX and (data := self._read(0)):
            last_bytes += len(data)
            self._record(self._filtered(data))
        rest = b""
        for one in self._filters:
            rest = one.output(rest) + one.rest()
        self._record(rest)
        self._end_gap()

    def _read(self, timeout_s: float) -> bytes | None:
        """Return the next bytes, if there are any yet; None at the stream's end."""
        sources = self._source, *self._wakeup[:1]
        if self._source not in select.select(sources, [], [], timeout_s)[0]:
            return b""
        try:
            return os.read(self._source, _READ_BYTES) or None
        except OSError:  # a pseudo-terminal has no other sign of its end
            return None

    def _filtered(self, data: bytes) -> bytes:
        for one in self._filters if data else ():
            data = one.output(data)
        return data

    def _record(self, data: bytes) -> None:
        if data and not self._tail:
            data = self._write(data) if self._admits(len(data)) else data
        self._tail += data
        if (excess := len(self._tail) - OUTPUT_TAIL_BYTES) > 0:
            self._tail = self._tail[excess:]
            self._note_loss(excess)

    def _admits(self, nbytes: int) -> bool:
        """Wait for room, and return whether some bytes may be written."""
        size = os.fstat(self._target).st_size
        if not (growth := growth_bytes(size, size + nbytes)):
            return True
        may_wait = self._shortage is Shortage.WAIT
        deadline_s = time.monotonic() + _EVICTION_S

        def is_over() -> bool:
            is_late = not may_wait and time.monotonic() > deadline_s
            return is_late or self._is_finishing or self._is_canceled()

        notify: Callable[[str], None] = self.notify if may_wait else lambda _: None
        try:
            has_room = wait_for_room(
                self._run, "output", growth, notify, is_over, headroom=self._headroom(size)
            )
        except OSError as error:
            self._problem = error.strerror or str(error)
            return False
        self._problem = _NO_ROOM
        return has_room or self._is_finishing

    def _headroom(self, size: int) -> int:
        return 0 if self._shortage is Shortage.WAIT else headroom_for(size)

    def _write(self, data: bytes) -> bytes:
        """Return the bytes that cannot be written."""
        try:
            while data:
                data = data[emergency_space.write_output(self._run, self._target, data) :]
        except OSError as error:
            self._problem = error.strerror or str(error)
        return data

    def _note_loss(self, nbytes: int) -> None:
        self._omitted_bytes += nbytes
        if not self.loss:
            self.loss = f"some output is not recorded: {self._problem}"
            self.notify(f"warning: {self.loss}")

    def _retry(self) -> None:
        """End a gap if there is enough room that the next one does not begin at once."""
        if not self._tail or time.monotonic() < self._retry_s:
            return
        self._retry_s = time.monotonic() + _RETRY_S
        size = os.fstat(self._target).st_size + _SMALL_OUTPUT_BYTES
        if not missing_bytes(self._run, _SMALL_OUTPUT_BYTES + self._headroom(size)):
            self._end_gap()

    def _end_gap(self) -> None:
        if self._omitted_bytes:
            self.notify(gap_notice(self._omitted_bytes))
        self._omitted_bytes = 0
        tail, self._tail = self._tail, b""
        if unwritten := self._write(tail):
            self._note_loss(len(unwritten))


def headroom_for(size: int) -> int:
    """Return the space above ``free-disk`` that a whole run's stream of a size must leave."""
    return (OUTPUT_ROOM_PARTS - 1) * max(size - _SMALL_OUTPUT_BYTES, 0)


def gap_notice(nbytes: int) -> str:
    """Return the line that stands for some output."""
    return f"warning: {format_size(nbytes)} of output are omitted here"
