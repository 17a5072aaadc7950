"""The messages of a pending job, which members load while its script computes its own steps."""

from typing import Annotated

import msgspec

from greedw_p2p.description.spec import JobSpec, Text
from greedw_p2p.ids import (
    ContentDigestField,
    Counter,
    JobIdField,
)
from greedw_p2p.limits import (
    TEXT_CHARS_MAX,
)
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.record import Record

PENDING_NOTES_MAX = 32


class ScriptState(Record, frozen=True):
    """The file with a script's own state after ``step`` steps, in the store of its run."""

    step: Counter
    checksum: ContentDigestField


class JobPending(Record, frozen=True):
    """Request to load and time a job whose script computes its own steps meanwhile.

    The script's machine repeats it. ``request`` is the submission as JSON; an empty one withdraws
    the job. Members fetch ``state``, and start the job from it if the script ``has_died``.
    """

    job: JobIdField
    request: Annotated[bytes, msgspec.Meta(max_length=16 * TEXT_CHARS_MAX)] = b""
    state: ScriptState | None = None
    has_died: bool = False


class PendingJobLoaded(Record, frozen=True):
    """Reply to each ``JobPending``, once the member has loaded the job or has refused it.

    ``notes`` are for the user. ``fetched_step`` is that of the newest state that the member has
    fetched, or has no room for.
    """

    job: JobIdField
    refusal: Text = ""
    spec: JobSpec | None = None
    step_time: StepTime = StepTime()
    rounding_signature: Counter = 0
    notes: Annotated[tuple[Text, ...], msgspec.Meta(max_length=PENDING_NOTES_MAX)] = ()
    fetched_step: Counter = 0
