"""Daemon logging: one key=value line per event on stderr, always with the node's name.

Events can contain text from programs and peers, so every format escapes control characters.
"""

import contextlib
import errno
import logging
import os
import sys
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Final, TextIO, cast

import structlog
from structlog.typing import EventDict, FilteringBoundLogger, Processor, WrappedLogger

from greedw_daemon.system.log_file import LogFile
from greedw_daemon.system.terminal_text import escape_controls

FORMATS: Final = ("auto", "text", "json")
LEVELS: Final = ("debug", "info", "warning", "error")
_KEY_ORDER: Final = ("timestamp", "level", "node", "event")

_PRIORITIES: Final = {"critical": 2, "error": 3, "warning": 4, "info": 6, "debug": 7}
"""syslog(3) priorities, as used by sd-daemon(3)."""


def configure(*, node: str, log_format: str, level: str, stream: TextIO | None = None) -> None:
    """Configure structlog, and route the standard ``logging`` module through it.

    The ``auto`` format is human-readable on a terminal and the same as ``text`` elsewhere.
    """
    chosen = sys.stderr if stream is None else stream
    target = cast("TextIO", _BestEffortStream(chosen))
    lowest = logging.getLevelNamesMapping()[level.upper()]

    def with_node(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
        event.setdefault("node", node)
        return event

    *prepare, render = _renderers(log_format, target)
    structlog.configure(
        processors=[
            with_node,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *prepare,
            _for_journal(render) if is_journal(chosen) else render,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(lowest),
        logger_factory=structlog.WriteLoggerFactory(target),
        cache_logger_on_first_use=False,
    )
    root = logging.getLogger()
    root.handlers = [_ToStructlog()]
    root.setLevel(max(lowest, logging.INFO))


def get_logger() -> FilteringBoundLogger:
    """Return a logger that follows the latest configuration."""
    return cast("FilteringBoundLogger", _LazyLogger())


def is_debug_enabled() -> bool:
    """Return whether debug logging is on. Checking first saves 25 us per filtered line."""
    return structlog.get_config()["wrapper_class"] in _debug_logger_classes()


def is_journal(stream: TextIO, environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether a stream goes to the systemd journal, according to JOURNAL_STREAM."""
    journal_id = environment.get("JOURNAL_STREAM", "")
    try:
        found = os.fstat(stream.fileno()) if journal_id else None
    except (OSError, ValueError):  # closed, or not a file
        return False
    return found is not None and journal_id == f"{found.st_dev}:{found.st_ino}"


def for_journal(text: str, level: str) -> str:
    """Prefix each line with its priority, so that ``journalctl -p`` can filter by it."""
    return "\n".join(f"<{_PRIORITIES[level]}>{line}" for line in text.split("\n"))


@cache
def _debug_logger_classes() -> tuple[type[FilteringBoundLogger], ...]:
    """A constant would make each command import structlog, only to read ``LEVELS``."""
    return tuple(map(structlog.make_filtering_bound_logger, (logging.NOTSET, logging.DEBUG)))


def _for_journal(render: Processor) -> Processor:
    def rendered(logger: WrappedLogger, method: str, event: EventDict) -> str:
        level = str(event["level"])
        return for_journal(str(render(logger, method, event)), level)

    return rendered


def _renderers(log_format: str, stream: TextIO) -> list[Processor]:
    if log_format == "json":
        return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    if log_format == "auto" and stream.isatty():
        colors = not os.environ.get("NO_COLOR")
        renderer = structlog.dev.ConsoleRenderer(
            colors=colors, exception_formatter=structlog.dev.plain_traceback
        )
        return [structlog.processors.format_exc_info, _escape_values, renderer]
    logfmt = structlog.processors.LogfmtRenderer(key_order=_KEY_ORDER, drop_missing=True)

    def escaped_line(logger: WrappedLogger, method: str, event: EventDict) -> str:
        return escape_controls(logfmt(logger, method, event))

    return [structlog.processors.format_exc_info, escaped_line]


def _escape_values(_: WrappedLogger, __: str, event: EventDict) -> EventDict:
    """Escape control characters before the renderer adds its own colors."""
    for key, value in event.items():
        text = value if isinstance(value, str) else repr(value)
        if (escaped := escape_controls(text)) != text:
            event[key] = escaped
    return event


class _LazyLogger:
    """Uses structlog only for a line, since commands import many modules that have a logger."""

    def __getattr__(self, name: str) -> object:
        if structlog.is_configured():
            return getattr(structlog.get_logger(), name)
        # By default, structlog would print every line into the output of a command or a script.
        warnings_only = structlog.make_filtering_bound_logger(logging.WARNING)
        logger = structlog.wrap_logger(structlog.PrintLogger(sys.stderr), None, warnings_only)
        return getattr(logger, name)


class _BestEffortStream:
    """A stream wrapper that suppresses errors such as a full disk or a closed terminal."""

    def __init__(self, stream: TextIO) -> None:
        self._stream, self._file = stream, LogFile.behind(stream)

    def write(self, text: str) -> None:
        """Write, suppressing I/O errors."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.make_room(len(text))
        try:
            self._stream.write(text)
        except OSError as error:
            self._handle_error(error)

    def flush(self) -> None:
        """Flush, suppressing I/O errors."""
        try:
            self._stream.flush()
        except OSError as error:
            self._handle_error(error)

    def isatty(self) -> bool:
        """Return whether the stream is a terminal."""
        return self._stream.isatty()

    def _handle_error(self, error: OSError) -> None:
        """Redirect to /dev/null if the reader is gone, but not if the disk is only full."""
        if error.errno not in {errno.EPIPE, errno.EIO}:
            return
        with contextlib.suppress(OSError), Path(os.devnull).open("wb") as devnull:
            os.dup2(devnull.fileno(), self._stream.fileno(), inheritable=True)


class _ToStructlog(logging.Handler):
    """Forwards ``logging`` records to structlog, so there is one stream and one format."""

    def emit(self, record: logging.LogRecord) -> None:
        logger = get_logger().bind(logger=record.name)
        exc_info = record.exc_info if record.exc_info and record.exc_info[0] else None
        logger.log(record.levelno, record.getMessage(), exc_info=exc_info)
