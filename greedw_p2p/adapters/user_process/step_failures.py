"""The failures of a job's step after which the script computes that step itself."""

from greedw_p2p.adapters.user_process.job_follower import Divergence
from greedw_p2p.errors import Cause, GreedwError


def divergence_of(error: GreedwError) -> Divergence | None:
    """Return the divergence that has failed a job, or None if the script must fail too."""
    match error.cause:
        case Cause.NOT_FINITE:
            return Divergence("reached a loss or a gradient that is not finite", is_lasting=True)
        case Cause.USED_GRADIENTS:
            return Divergence("used the gradients inside its step", is_lasting=True)
        case Cause.WROTE_VARIABLE:
            return Divergence(f"changed {error.subject} inside its step")
        case Cause.WROTE_TENSOR:
            return Divergence(f"changed {error.subject} inside its step", is_lasting=True)
        case Cause.UNFROZE_PARAMETER:
            return Divergence(f"unfrozen {error.subject} inside its step")
        case _:
            return None
