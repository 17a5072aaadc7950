"""The interface of a program that each worker compares with a script's own process."""

from abc import abstractmethod

from greedw_p2p.programs.host import ProgramHost
from greedw_p2p.programs.program import Program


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
    def admit(self, reference: bytes, host: ProgramHost) -> None:
        """Compare this process with the script's, unless it has passed; raises ProgramError."""

    @abstractmethod
    def fits_whole_batches(self) -> bool:
        """Return whether this machine has the memory for ``verify``."""


def lacks_memory(program: Program) -> bool:
    """Return whether another machine must complete a program's analysis."""
    return isinstance(program, AdmittedProgram) and not program.fits_whole_batches()
