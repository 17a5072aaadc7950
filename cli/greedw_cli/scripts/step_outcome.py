"""Interprets the stored loss of a step."""

import math
from collections.abc import Callable

from greedw_cli.status_details import JobDetails
from greedw_p2p.errors import DaemonError


def checked_loss(step: int, loss: float, status: Callable[[], JobDetails | None]) -> float:
    """Return the loss that the script gets; raises DaemonError if the step has failed.

    Only version 0.3.0 stores NaN for a failed step. Later versions fail the job before that step.
    """
    if math.isfinite(loss):
        return loss
    job = status()
    causes = [] if job is None else [skip.text for skip in job.skips]
    raise DaemonError(f"step {step:,} has failed: {'; '.join(causes) or 'its loss is not finite'}")
