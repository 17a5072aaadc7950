"""An error's cause and subject as a record, which accompanies its text between processes."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from greedw_p2p.errors import Cause, cause_and_subject
from greedw_p2p.record import Record

SUBJECT_BYTES_MAX: Final = 120
"""Enough for a parameter's full name. A round's summary may have one subject for each member."""


class Diagnosis(Record, frozen=True, order=True):
    """The ``cause`` and the ``subject`` of a ``GreedwError``."""

    cause: Cause = Cause.UNSPECIFIED
    subject: Annotated[str, msgspec.Meta(max_length=SUBJECT_BYTES_MAX)] = ""

    @classmethod
    def of(cls, error: BaseException) -> "Diagnosis":
        """Return the diagnosis of an error."""
        cause, subject = cause_and_subject(error)
        encoded = subject.encode(errors="backslashreplace")[:SUBJECT_BYTES_MAX]
        return cls(cause, encoded.decode(errors="ignore"))


NO_DIAGNOSIS: Final = Diagnosis()


def primary_diagnosis(diagnoses: Iterable[Diagnosis]) -> Diagnosis:
    """Return the diagnosis whose cause is listed first in ``Cause``."""
    causes = list(Cause)
    return min(diagnoses, key=lambda one: causes.index(one.cause), default=NO_DIAGNOSIS)
