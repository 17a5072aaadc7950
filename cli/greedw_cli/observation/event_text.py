"""Events in words: one line each, for people."""

import contextlib
import re
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Final

import msgspec

Field = str | int | float | None

_ONE: Final = re.compile(r"(?<![\d,])1 (member|round)s\b")

_WORKER: Final = re.compile(r"\b(?:the )?worker of job [\w-]+ (failed: )?")
_PLACE: Final = re.compile(r"\b(round [\d,]+: samples? [\d, ]+(?:and [\d,]+ more)?): (.+)")

_SENTENCES: Final = {
    "address changed": "this machine was at {before}, and is at {now} now",
    "attempt broken": "the attempt at entry {entry} broke, {link}: {reason} ({phase})",
    "attempt repeated": "{by} tries entry {entry} again, {who}",
    "ballot started": "this machine tries entry {entry} (ballot {ballot})",
    "caught up": "this machine has caught up at entry {entry}",
    "checkpoint failed": "no checkpoint of job {job} at round {round:,}: {reason}",
    "checkpoint written": "the checkpoint of job {job} at round {round:,} is written",
    "copied identity refused": "refused a copy of another node: {reason}",
    "daemon started": "the daemon of greedw {version} started, listening on {listening}",
    "daemon restarts": "the daemon restarts, with what is installed now",
    "data fetched": "fetched the data of job {job} from {source}: {size} in {seconds:.1f} s",
    "data missing here": "this machine lacks the data of job {job}, and fetches it: {reason}",
    "data not fetched": "could not fetch the data of job {job} from {peer}: {reason}",
    "damaged checkpoint skipped": "passed over a damaged checkpoint: {reason}",
    "entry taken over": "{by} takes entry {entry} over from {leader}",
    "entry refused": "refused entry {entry} of {peer}: {reason}",
    "eviction asked for": "an operator asks that {member} be removed",
    "fell behind": "this machine fell behind at entry {entry}, and catches up",
    "frozen": "frozen: {reachable} of {members} members reachable, {needed} needed",
    "history differs": "{peer} has another entry {entry} than this machine: this node stops",
    "history forced apart": "{peer} follows another history: {reason}",
    "identity met elsewhere": "this node also runs at {address}: {reason}",
    "identity refused": "refused at {peer}: {reason}",
    "invitation could not be used up": "an invitation was refused, because it could not be noted "
    "as used: {reason}",
    "invitation refused": "refused the invitation of {peer} at {address}: {reason}",
    "invitation redeemed": "{peer} showed an invitation",
    "job failed": "job {job} failed after round {round:,}: {reason}",
    "job finished": "job {job} finished after round {round:,}",
    "job goes on": "job {job} goes on",
    "job is loaded after all": "job {job} is loaded on this machine after all",
    "job paused": "job {job} is paused after round {round:,}: {reason}",
    "job started": "job {job} started, {rounds:,} rounds on {members} members",
    "job trained": "job {job} is trained after round {round:,}; the others still get the result",
    "job waits": "job {job} waits: {reason}",
    "job refused here": "this machine cannot run job {job}: {reason}",
    "job stopped": "job {job} stopped after round {round:,}: {reason}",
    "last state fetched": "fetched the last state of job {job} from {source} in {seconds:.1f} s",
    "last state missing": "the last state of job {job} is missing here: {reason}",
    "leave given up": "this node stays a member, its leave was given up: {reason}",
    "result replaced": "the end of job {job} was trained again, to other bits: export it anew",
    "result not handed over": "only this machine has the result of job {job}: {reason}",
    "leaving": "this node is leaving",
    "left the cluster": "this node left the cluster {cluster}",
    "leader changed": "{leader} leads after {before}: {reason}",
    "lineage begun": "the cluster began anew with {members} members at entry {entry} ({reason})",
    "lineage followed": "joined those who began the cluster anew, at entry {entry} ({reason})",
    "link down": "the link {link} is down; {peer} is reached by way of {through}",
    "member admitted": "{member} became a member ({members} now)",
    "member cannot compute": "{peer} cannot compute: {reason}",
    "member lacks data": "{peer} lacks the data of job {job}: {size} are sent to it",
    "member removed": "{member} is no member any more ({members} left): {reason}",
    "member replaced": "{member} came back as a new life: {reason}",
    "members left out": "members left out: {members}",
    "node began a new life": "this node begins a new life: {reason}",
    "node started": "this node began life {incarnation} in the cluster {cluster}",
    "old history lives": "{peer} follows another history: {reason}",
    "other history met": "{peer} follows another history: {reason}",
    "peer connected": "connected with {peer} at {address}",
    "peer heard again": "{peer} is heard again",
    "peer left": "{peer} left",
    "peer lost": "lost {peer}: {reason} ({phase})",
    "quorum back": "a quorum of the {members} members is back",
    "recovery begun": "the nodes that are here choose how to go on ({reason})",
    "recovery given up": "the choice how to go on was given up: {reason}",
    "replica diverged": "the state here differs from that of the others: {reason}",
    "replicas differ": "{peer} has another state at entry {entry}",
    "result not fetched": "could not fetch the result of entry {entry} from {peer}: {reason}",
    "round passed over": "{reason}",
    "speed not plausible": "{member} says that a round of {units} samples took {busy_us} µs; "
    "that cannot be, and the nearest speed that can is taken",
    "shares changed": "shares are {shares}: {reason}",
    "state file lost": "{file} is gone, and cannot be written back: {reason}",
    "state files lost, written back": "files were removed from {at}, and written back: {files}",
    "state given up": "the state at entry {entry} is given up: {reason}",
    "state not stored before it is gone on from": "this machine goes on with a state that it could "
    "not write: {reason}",
    "state installed": "took the state at entry {entry} over from {source} in {seconds:.1f} s",
    "state not fetched": "could not fetch the state from {peer}: {reason}",
    "tree changed": "the plan is {plan}, the first {tree}: {reason}",
    "version differs": "{peer} is up, and {reason} than this machine",
    "votes given up": "this node begins a new life, so that those who are here can go on",
    "votes not given up": "this node cannot begin a new life: {reason}",
    "worker failed": "the worker of job {job} failed: {reason}",
    "worker lost": "the worker of job {job} is started again: {reason}",
    "woke up": "this machine woke up after standing still for {seconds} s",
}
"""Known events as sentences; their fields are those that the node gives them."""

_PLAIN: Final = {
    "attempt broken": "a round broke off, {link}: {reason}",
    "attempt repeated": "a round is done again {who}",
    "caught up": "this machine has caught up",
    "daemon started": "greedw {version} started on this machine",
    "entry refused": "refused what {peer} wanted to add to the history: {reason}",
    "entry taken over": "{by} leads the round in the place of {leader}",
    "fell behind": "this machine fell behind, and catches up",
    "history differs": "{peer} has another history than this machine: this node stops",
    "lineage begun": "the cluster began anew with {members} members ({reason})",
    "lineage followed": "joined those who began the cluster anew ({reason})",
    "member replaced": "{member} is back after a restart",
    "node started": "this machine takes part in the cluster {cluster}",
    "peer lost": "lost the connection with {peer}: {reason}",
    "result not fetched": "could not fetch the result of a round from {peer}: {reason}",
    "state given up": "the state here is given up: {reason}",
    "state installed": "took the state over from {source} in {seconds:.1f} s",
}
"""The same without what only the log's readers need: entries, attempts, lives, phases."""

DETAILS: Final = frozenset(
    {
        "attempt broken",
        "attempt repeated",
        "entry taken over",
        "invitation redeemed",
        "leader changed",
        "members left out",
        "node started",
        "peer connected",
        "result not fetched",
        "shares changed",
        "state installed",
        "state not fetched",
        "tree changed",
        "votes given up",
    }
)
"""How the cluster gets its work done: whoever wants to know asks for it."""


class Event(msgspec.Struct, frozen=True):
    """One event as the daemon tells it."""

    sequence: int
    time: str
    severity: str
    event: str
    fields: dict[str, Field]


def sentence(event: str, fields: Mapping[str, Field]) -> str:
    """Return what happened; an event without a sentence of its own is told with its fields."""
    form = _SENTENCES.get(event)
    if form is not None:
        try:
            return _in_singular(form.format_map(_with_cause_first(fields)))
        except (KeyError, ValueError):  # another version's event of that name
            pass
    listed = ", ".join(f"{n} {value}" for n, value in fields.items() if value not in ("", None))
    return f"{event} ({listed})" if listed else event


def _with_cause_first(fields: Mapping[str, Field]) -> Mapping[str, Field]:
    """Return the fields with a reason that begins with its cause.

    A reason also serves outside events, so it names the member and the job, as the sentence does.
    """
    reason = fields.get("reason")
    if not isinstance(reason, str):
        return fields
    if "peer" in fields:
        reason = reason.removeprefix(f"{fields['peer']}: ")
    reason = _WORKER.sub(lambda found: "" if found[1] else "the process ", reason)
    return {**fields, "reason": _PLACE.sub(r"\2 (\1)", reason)}


def _in_singular(text: str) -> str:
    """Return a sentence without "1 members"."""
    return _ONE.sub(r"1 \1", text)


def plainly(event: str, fields: Mapping[str, Field]) -> str:
    """Return what happened, for who does not know how greedw works."""
    form = _PLAIN.get(event)
    if form is not None:
        with contextlib.suppress(KeyError, ValueError):  # another version's event of that name
            return _in_singular(form.format_map(fields))
    return sentence(event, fields)


def line(event: Event, tell: Callable[[str, Mapping[str, Field]], str] = sentence) -> str:
    """Return an event with its local time and number. Further lines of its text are indented."""
    when = datetime.fromisoformat(event.time).astimezone()
    mark = "" if event.severity == "info" else f"{event.severity}: "
    head = f"{when:%Y-%m-%d %H:%M:%S}  {event.sequence:>6}  "
    text = tell(event.event, event.fields).replace("\n", "\n" + " " * len(head))
    return f"{head}{mark}{text}"
