"""Reads the failures of earlier releases, which stored only text.

No other module may parse a message of greedw. The patterns match the messages of those releases,
and must not follow later changes of the wording.
"""

import re
from typing import Final

from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import Cause

_PATTERNS: Final = {
    Cause.NOT_FINITE: r"the gradients were not finite()",
    Cause.USED_GRADIENTS: r"the step's own code uses gradients()",
    Cause.WROTE_VARIABLE: r"the step's own code changes (.*?);",
    Cause.WROTE_TENSOR: r"loss\(\) writes to (.*?), although",
    Cause.UNFROZE_PARAMETER: r"loss\(\) unfreezes (.*?), which",
}


def diagnose_old_reason(reason: str) -> Diagnosis:
    """Return the diagnosis for the stored reason of a failed job.

    A script that is attached after an upgrade needs the cause to compute the failed step itself.
    """
    for cause, pattern in _PATTERNS.items():
        if found := re.search(pattern, reason):
            return Diagnosis(cause, found[1])
    return NO_DIAGNOSIS
