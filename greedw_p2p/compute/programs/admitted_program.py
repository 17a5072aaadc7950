"""The interface of a program that each worker compares with a script's own process."""

from abc import abstractmethod
from collections.abc import Generator
from contextlib import contextmanager

from greedw_p2p.compute.program_errors import AdmissionError, ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.program import Program


class AdmittedProgram(Program):
    """A program whose analysis holds for all workers with the same ``platform``."""

    platform: int

    @property
    @abstractmethod
    def awaits_reference(self) -> bool:
        """Whether ``admit`` needs a reference."""

    @property
    @abstractmethod
    def resembles_submitter(self) -> bool:
        """Whether this worker will probably adopt the analysis of the script's machine."""

    @abstractmethod
    def prepare_admission(self, host: ProgramHost) -> None:
        """Make the passes of ``admit``, which need no reference; raises ProgramError."""

    @abstractmethod
    def begin_analysis(self) -> None:
        """Make the passes of ``verify`` after ``prepare_admission``. ``admit`` reports failures."""

    @abstractmethod
    def admit(self, reference: bytes, host: ProgramHost) -> None:
        """Compare this process with the script's, unless it has passed; raises ProgramError."""

    @abstractmethod
    def fits_whole_batches(self) -> bool:
        """Return whether this machine has the memory for ``verify``."""

    @abstractmethod
    def verify_partly(self) -> None:
        """Find the ways to split batches from a few samples, in place of ``verify``."""


@contextmanager
def leaving_member_out() -> Generator[None]:
    """Convert the failure of a check that the script's own process or another worker has passed."""
    try:
        yield
    except ProgramError as error:
        if error.cause.is_unsuitable:
            raise
        raise AdmissionError(str(error), hint=error.hint) from error
