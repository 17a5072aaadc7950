"""The exceptions that must reach the script, although they arise inside greedw's code."""

from collections.abc import Generator
from contextlib import contextmanager

from greedw_p2p.errors import DaemonError
from greedw_p2p.scripts.checks.failed_checks import is_from_signal_handler


class RunStoppedError(DaemonError):
    """A user has stopped the script's job."""


class JobLeftError(Exception):
    """Ends a wait during which a signal handler has used the weights and left the job."""


def belongs_to_script(error: BaseException) -> bool:
    """Return whether an exception is a user's stop, or comes from the script's signal handler."""
    return is_from_signal_handler(error) or isinstance(error, RunStoppedError)


@contextmanager
def suppressing_failures() -> Generator[None]:
    """Suppress all exceptions that do not belong to the script, for work that has a fallback."""
    try:
        yield
    except Exception as error:
        if belongs_to_script(error):
            raise
