"""The reasons for which a script computes its next step itself."""

from typing import Final, NamedTuple

from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import Cause, GreedwError
from greedw_p2p.scripts.guards.schedule_guard import SCHEDULE_REMEDY, ScheduleGuard
from greedw_p2p.scripts.script_process.script_job import ScriptJob


class Divergence(NamedTuple):
    """What the script has done that the job does not repeat, as a phrase for a message."""

    text: str
    is_lasting: bool = False
    """Whether a further job could not repeat it either."""

    needs_weights: bool = False
    is_unverified: bool = False
    """Whether the text instead says why greedw cannot verify the members' steps."""

    read_names: tuple[str, ...] = ()
    """The variables that a step has begun to read, which a further job must compare."""

    remedy: str = ""
    """Replaces the general remedy for this kind of divergence."""

    @staticmethod
    def unverified(reason: str) -> "Divergence":
        """Return the lasting divergence for such a reason."""
        return Divergence(reason, is_lasting=True, is_unverified=True)

    def describe(self, step: int) -> str:
        """Return the start of the warning for a divergence after this many steps."""
        if self.is_unverified:
            return (
                f"greedw cannot verify the other machines' steps after step {step:,}, because "
                f"{self.text}. The script continues on {script_machine()}"
            )
        return (
            f"after step {step:,} the script has {self.text}, which the other machines do not "
            f"repeat. It continues on {script_machine()}"
        )


OTHER_COUNTERS: Final = "read a step or an epoch that does not follow from its number of batches"
"""A checkpoint may come from another batch size, or from an epoch that has ended early."""

NOT_FASTER: Final = Divergence("taken its steps back")
CHANGED_HOOKS: Final = Divergence("changed the hooks on its gradients", is_lasting=True)
NOT_FINITE: Final = Divergence("reached a loss or a gradient that is not finite", is_lasting=True)
OTHER_SCHEDULE: Final = Divergence.unverified(
    f"its optimizer or its learning rate schedule gives other values on them. {SCHEDULE_REMEDY}"
)


def compare_schedule(guard: ScheduleGuard, job: ScriptJob, step: int) -> Divergence | None:
    """Compare the optimizer settings of the step that the script has just taken with the job's."""
    if not (name := guard.compare_step(step, job.values_of)):
        return None
    return Divergence(f"changed its schedule of {name}") if guard.has_agreed else OTHER_SCHEDULE


def divergence_of(error: GreedwError) -> Divergence | None:  # noqa: PLR0911
    """Return the divergence that has failed a job, or None for any other failure."""
    match error.cause:
        case Cause.NOT_FINITE:
            return NOT_FINITE
        case Cause.USED_GRADIENTS:
            return Divergence("used the gradients inside its step", is_lasting=True)
        case Cause.READ_VARIABLE:
            text = f"its step begins to read {error.subject}, which may have changed"
            return Divergence(text, is_unverified=True, read_names=(*error.subject.split(", "),))
        case Cause.WROTE_VARIABLE:
            return Divergence(f"changed {error.subject} inside its step")
        case Cause.WROTE_TENSOR:
            return Divergence(f"changed {error.subject} inside its step", is_lasting=True)
        case Cause.UNFROZE_PARAMETER:
            return Divergence(f"unfrozen {error.subject} inside its step")
        case Cause.WROTE_FILE:
            text = f"written {error.subject} inside its step"
            remedy = "To use the other machines, write the file in a callback or in the loop's body"
            return Divergence(text, is_lasting=True, remedy=remedy)
        case _:
            return None
