"""The inputs from which every machine builds the same model."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from greedw_p2p.compute.programs.program import Program
from greedw_p2p.description.kinds import PROGRAM_DEFAULTS
from greedw_p2p.description.program_settings import (
    Precision,
    ProgramFindings,
    ProgramSettings,
)
from greedw_p2p.description.spec import JobSpec


@dataclass(frozen=True, slots=True)
class ModelRecipe:
    """The inputs that determine a program's model.

    ``ProgramFindings`` explains ``first_batch_size``.
    """

    path: str
    seed: int = PROGRAM_DEFAULTS.seed
    precision: Precision = Precision.FLOAT32
    first_batch_size: int = 0
    is_from_0_2: bool = False

    @classmethod
    def from_spec(cls, spec: JobSpec) -> "ModelRecipe":
        """Return a job's recipe. The spec's ``data_dir`` is the path of the program file."""
        settings = spec.program or ProgramSettings()
        findings = settings.findings or ProgramFindings()
        is_old = settings.findings is None
        return cls(spec.data_dir, spec.seed, settings.precision, findings.first_batch_size, is_old)


def dry_run_samples(program: Program, recipe: ModelRecipe) -> list[Any]:
    """Return the samples of the model's dry run."""
    numbers: Sequence[int] = range(min(program.dry_run_size, len(program.train)))
    if recipe.first_batch_size:
        numbers = program.orders(recipe.seed).at(0, range(recipe.first_batch_size))
    return program.samples(program.train, numbers, recipe.seed, 0, "training")
