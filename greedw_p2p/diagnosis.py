"""An error's cause and subject as a record, which accompanies its text between processes."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from greedw_p2p.errors import Cause, cause_and_subject
from greedw_p2p.record import Record

SUBJECT_BYTES_MAX: Final = 120
"""Enough for a parameter's full name. A round's summary may have one subject for each member."""

LOCATION_BYTES_MAX: Final = 120
"""Enough for a round and the listed samples of a micro-batch."""


class Diagnosis(Record, frozen=True, order=True):
    """The ``cause`` and the ``subject`` of a ``GreedwError``.

    ``location`` names the round and the samples at which it occurred. The accompanying text then
    omits them, so that it is equal on all machines.
    """

    cause: Cause = Cause.UNSPECIFIED
    subject: Annotated[str, msgspec.Meta(max_length=SUBJECT_BYTES_MAX)] = ""
    location: Annotated[str, msgspec.Meta(max_length=LOCATION_BYTES_MAX)] = ""
    has_remedy: bool = False
    """Whether the error has a hint, which no general advice must follow."""

    @classmethod
    def of(cls, error: BaseException, location: str = "") -> "Diagnosis":
        """Return the diagnosis of an error."""
        cause, subject = cause_and_subject(error)
        texts = _cut(subject, SUBJECT_BYTES_MAX), _cut(location, LOCATION_BYTES_MAX)
        return cls(cause, *texts, has_remedy=bool(getattr(error, "hint", "")))

    def locate(self, text: str) -> str:
        """Return the accompanying text, preceded by the location if there is one."""
        return f"{self.location}: {text}" if self.location else text


NO_DIAGNOSIS: Final = Diagnosis()


def primary_diagnosis(diagnoses: Iterable[Diagnosis]) -> Diagnosis:
    """Return the diagnosis whose cause is listed first in ``Cause``."""
    causes = list(Cause)
    return min(diagnoses, key=lambda one: causes.index(one.cause), default=NO_DIAGNOSIS)


def _cut(text: str, nbytes: int) -> str:
    return text.encode(errors="backslashreplace")[:nbytes].decode(errors="ignore")
