"""The numerical checks before a training, which a user can override with ``--ignore-checks``."""

from collections.abc import Callable, Generator
from contextlib import contextmanager

from greedw_p2p.program_errors import ProgramError


class CheckError(ProgramError):
    """Two values that should be equal differ by more than their tolerance."""


@contextmanager
def overridable(warn: Callable[[str], None] | None) -> Generator[None]:
    """Pass a failed check to ``warn``. Without that function, name the option in the error."""
    try:
        yield
    except CheckError as error:
        if warn is None:
            error.hint += ". To train anyway: greedw run --ignore-checks"
            raise
        warn(f"{error}. Because of --ignore-checks, the result can differ from that of python")
