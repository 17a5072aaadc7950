"""Report unexpected exceptions in one part of the daemon while the other parts keep running.

Periodic work (the tick, traffic sampling) schedules its next run first and runs each step through
``run_isolated``. Exceptions from those steps, from tasks and from event loop callbacks all reach
the loop's exception handler, ``FailureTracker``. The node's state machine is not isolated in this
way, because it must not vote after an internal error (``NodeRuntime``).
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.cluster.node.status import HealthWarning

WARNING_LIFETIME_S: Final = 3600.0
"""Time after its last occurrence at which a failure's health warning expires. If the failure recurs
later, it is logged again."""

KINDS_MAX: Final = 16
"""Maximum number of distinct failure kinds; each has a line in the status."""

SUBJECT: Final = "internal"
TEXT_CHARS_MAX: Final = 200
ADVICE: Final = (
    "the rest of the daemon keeps running; its log has the details, please report them. If "
    "anything stays slow or missing, restart greedwd"
)

FailureKind: TypeAlias = tuple[type[BaseException], str, int]
"""An exception's type, and the file and line that raised it."""

log = get_logger()


def run_isolated(activity: str, work: Callable[[], object]) -> None:
    """Run ``work``; if it raises, report the exception and return normally."""
    try:
        work()
    except Exception as error:  # noqa: BLE001 - logged by the exception handler
        report_failure(activity, error)


def report_failure(activity: str, error: BaseException) -> None:
    """Report an unhandled exception; ``activity`` names the work that raised it."""
    context = {"message": activity, "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


@dataclass(slots=True)
class _Failure:
    text: str
    times: int
    last_s: float


class FailureTracker:
    """Tracks a process's internal errors by kind, logging each once with its traceback."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._kinds: dict[FailureKind, _Failure] = {}

    def handle(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record an exception. Install this method as the event loop's exception handler."""
        error = context.get("exception")
        is_network_error = isinstance(error, OSError) and "transport" in context
        if error is None or "future" in context or is_network_error:
            # Informational, such as an exception that was never retrieved; no component failed.
            loop.default_exception_handler(context)
        else:
            self.record(str(context.get("message", "in a callback")), error)

    def record(self, activity: str, error: BaseException) -> None:
        """Record an exception from an activity that keeps running."""
        self._discard_expired()
        kind = _kind_of(error)
        known = self._kinds.get(kind)
        if known is None and len(self._kinds) < KINDS_MAX:
            known = self._kinds[kind] = _Failure(_describe(activity, error), 0, 0.0)
            log.error("internal error", doing=activity, reason=repr(error), exc_info=error)
        if known is not None:
            known.times += 1
            known.last_s = self._now_s()

    def health_warnings(self) -> tuple[HealthWarning, ...]:
        """Return a health warning for each kind of failure seen recently."""
        self._discard_expired()
        return tuple(
            HealthWarning(SUBJECT, f"{failure.text}{_repeated(failure.times)}", ADVICE)
            for failure in self._kinds.values()
        )

    def _discard_expired(self) -> None:
        oldest_s = self._now_s() - WARNING_LIFETIME_S
        for kind in [kind for kind, known in self._kinds.items() if known.last_s < oldest_s]:
            del self._kinds[kind]


def _kind_of(error: BaseException) -> FailureKind:
    trace = error.__traceback__
    if trace is None:
        return type(error), "", 0
    while trace.tb_next is not None:
        trace = trace.tb_next
    return type(error), trace.tb_frame.f_code.co_filename, trace.tb_lineno


def _describe(activity: str, error: BaseException) -> str:
    text = " ".join(f"internal error in greedwd, {activity}: {error!r}".split())
    return text if len(text) <= TEXT_CHARS_MAX else f"{text[: TEXT_CHARS_MAX - 3]}..."


def _repeated(times: int) -> str:
    return "" if times == 1 else f" ({times} times)"
