"""The on-disk event log, which preserves events across daemon restarts.

Each event is one JSON line in ``events.jsonl`` in the state directory. A file that grows beyond
``FILE_BYTES_MAX`` is rotated to ``events.old.jsonl``, replacing the previous one.
"""

import contextlib
import os
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.disk_limit import growth_bytes, require_room
from greedw_p2p.limits import MIB

FILE: Final = "events.jsonl"
OLD_FILE: Final = "events.old.jsonl"
FILE_BYTES_MAX: Final = 4 * MIB

Field = str | int | float | None

log = get_logger()


class RecordedEvent(msgspec.Struct, frozen=True):
    """One line of the event log; ``time`` is in seconds since the Unix epoch."""

    sequence: int
    time: float
    severity: str
    event: str
    fields: dict[str, Field]


_EVENT: Final = msgspec.json.Decoder(RecordedEvent)


class EventFile:
    """Writes events in a background thread, so that a slow disk does not delay heartbeats."""

    def __init__(self, state_dir: Path, *, waiting_max: int) -> None:
        """Set up the writer; beyond ``waiting_max`` pending events, the oldest are dropped."""
        self._path = state_dir / FILE
        self._waiting: deque[RecordedEvent] = deque(maxlen=waiting_max)
        self._is_write_scheduled = False
        self._is_failing = False
        self._thread = ThreadPoolExecutor(1, "write events")

    def read(self, count: int) -> Sequence[RecordedEvent]:
        """Return the last ``count`` events, skipping corrupt lines."""
        lines: deque[bytes] = deque(maxlen=count)
        for path in (self._path.with_name(OLD_FILE), self._path):
            with contextlib.suppress(OSError), path.open("rb") as file:
                lines.extend(file)
        return list(_decoded(lines))

    def write(self, event: RecordedEvent) -> None:
        """Queue an event for the writer thread."""
        self._waiting.append(event)
        if not self._is_write_scheduled:
            self._is_write_scheduled = True
            self._thread.submit(self._write)

    def close(self) -> None:
        """Wait until all queued events are written."""
        self._thread.shutdown()

    def _write(self) -> None:
        # Clear the flag first: an event queued later may miss this batch and needs another write.
        self._is_write_scheduled = False
        events = [self._waiting.popleft() for _ in range(len(self._waiting))]
        try:
            with contextlib.suppress(FileNotFoundError):
                if self._path.stat().st_size > FILE_BYTES_MAX:
                    self._path.replace(self._path.with_name(OLD_FILE))
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
            with os.fdopen(os.open(self._path, flags, 0o600), "ab") as file:
                lines = b"".join(msgspec.json.encode(event) + b"\n" for event in events)
                require_room(self._path, growth_bytes(file.tell(), file.tell() + len(lines)))
                file.write(lines)
            self._is_failing = False
        except OSError as error:
            # Warn only once, because a failure such as a full disk usually persists.
            if not self._is_failing:
                log.warning("events not written", path=str(self._path), reason=str(error))
            self._is_failing = True


def _decoded(lines: Iterable[bytes]) -> Iterable[RecordedEvent]:
    for line in lines:
        with contextlib.suppress(msgspec.MsgspecError):
            yield _EVENT.decode(line)
