"""The part of a job's description that depends on its kind.

The core reads only a few facts of it, through properties of ``JobSpec`` such as ``script``.
"""

from typing import Annotated

import msgspec

from greedw_p2p.description.optimizer_settings import (
    Beta,
    ClipNorm,
    OptimizerSettings,
    ScheduleSettings,
)
from greedw_p2p.description.program_settings import ProgramSettings
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.ids import Counter
from greedw_p2p.record import Record


class UpdateRule(Record, frozen=True, tag="rule"):
    """Updates by one of greedw's optimizers."""

    learning_rate: Annotated[float, msgspec.Meta(gt=0)]
    momentum: Beta = 0.0
    optimizer: OptimizerSettings = OptimizerSettings()
    schedule: ScheduleSettings = ScheduleSettings()


class OwnUpdates(Record, frozen=True, tag="own"):
    """Updates by the optimizers and schedulers of a program."""

    clip_norm: ClipNorm = 0.0


class TrainingTask(Record, frozen=True, tag="training"):
    """The training of a model. The built-in image models need no further settings."""

    seed: Counter
    updates: UpdateRule | OwnUpdates


class TextTask(TrainingTask, frozen=True, tag="text"):
    """The training of the built-in text model."""

    text: TextSettings


class ProgramTask(TrainingTask, frozen=True, tag="program"):
    """The training of a user's program or script."""

    program: ProgramSettings


class PageRankTask(Record, frozen=True, tag="pagerank"):
    """PageRank. With ``undirected``, each edge counts in both directions."""

    damping: Annotated[float, msgspec.Meta(ge=0, lt=1)]
    undirected: bool = False


Task = TrainingTask | TextTask | ProgramTask | PageRankTask | None
"""The all-reduce benchmark has no settings of its own."""
