"""Human-readable text for the daemon's events."""

import contextlib
import re
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Final

from greedw_cli import formatting
from greedw_p2p.cluster.node.status import ReportedEvent

Field = str | int | float | None

_PLURAL_OF_ONE: Final = re.compile(r"(?<![\d,])1 (member|round)s\b")

_FORMATS: Final = {
    "address changed": "the address of {this_machine} changed from {before} to {now}",
    "attempt broken": "attempt at entry {entry} aborted, {link}: {reason} ({phase})",
    "attempt repeated": "{by} is retrying entry {entry} {who}",
    "ballot started": "{this_machine} started ballot {ballot} for entry {entry}",
    "caught up": "{this_machine} caught up at entry {entry}",
    "checkpoint failed": "could not write the checkpoint of job {job} at round {round:,}: {reason}",
    "checkpoint written": "wrote the checkpoint of job {job} at round {round:,}",
    "copied identity refused": "rejected a copy of another node: {reason}",
    "daemon started": "daemon started (greedw {version}), listening on {listening}",
    "daemon restarts": "the daemon is restarting with the installed version",
    "data fetched": "fetched the data of job {job} from {source}: {size} in {seconds:.1f} s",
    "data missing here": "{this_machine} is fetching the missing data of job {job}: {reason}",
    "data not fetched": "could not fetch the data of job {job} from {peer}: {reason}",
    "damaged checkpoint skipped": "skipped a corrupt checkpoint: {reason}",
    "device released": "{this_machine} has left job {job} to give its device to {run}",
    "entry taken over": "{by} is taking over entry {entry} from leader {leader}",
    "entry refused": "rejected entry {entry} from {peer}: {reason}",
    "eviction asked for": "an operator requested the eviction of {member}",
    "fell behind": "{this_machine} fell behind at entry {entry} and is catching up",
    "frozen": "frozen: {reachable} of {members} members reachable, {needed} needed",
    "history differs": "{peer} has a conflicting log entry {entry}; {this_node} is stopping",
    "history forced apart": "{peer} has a different history: {reason}",
    "identity met elsewhere": "{this_node} is also running at {address}: {reason}",
    "identity refused": "identity conflict at {peer}: {reason}",
    "invitation could not be used up": (
        "rejected an invitation that could not be recorded as used: {reason}"
    ),
    "invitation refused": "rejected an invitation from {peer} at {address}: {reason}",
    "invitation redeemed": "{peer} redeemed an invitation",
    "job failed": "job {job} failed after round {round:,}: {reason}",
    "job finished": "job {job} finished after round {round:,}",
    "job goes on": "job {job} is running again",
    "job is loaded after all": "job {job} loaded on {this_machine} after an earlier failure",
    "job paused": "job {job} paused after round {round:,}: {reason}",
    "job queued": "job {job} queued at position {position}",
    "job started": "job {job} started, {rounds:,} rounds on {members} members",
    "job trained": "job {job} completed training after round {round:,}; replicating the result",
    "job waits": "job {job} is waiting: {reason}",
    "job refused here": "{this_machine} cannot run job {job}: {reason}",
    "job stopped": "job {job} stopped after round {round:,}: {reason}",
    "last state fetched": "fetched the final state of job {job} from {source} in {seconds:.1f} s",
    "last state missing": "{this_machine} lacks the final state of job {job}: {reason}",
    "leave given up": "{this_node} could not leave and remains a member: {reason}",
    "result replaced": (
        "the last rounds of job {job} were retrained with a different result; export it again"
    ),
    # Only version 0.2 emits this event, but its event files are still read.
    "result not handed over": "only {this_machine} has the result of job {job}: {reason}",
    "leaving": "{this_node} is leaving",
    "left the cluster": "{this_node} left the cluster {cluster}",
    "leader changed": "leader changed from {before} to {leader}: {reason}",
    "lineage begun": "the cluster recovered with {members} members at entry {entry} ({reason})",
    "lineage followed": "joined the recovered cluster at entry {entry} ({reason})",
    "link down": "the link {link} is down; {peer} is reachable through {through}",
    "member admitted": "{member} joined the cluster ({members} members)",
    "member cannot compute": "{peer} cannot compute: {reason}",
    "member lacks data": "{peer} lacks the data of job {job}; sending {size}",
    "member failed on samples": "{member} has failed in round {round:,} of job {job}: {reason}",
    "member lacks memory": "{member} lacks the memory for a sample in round {round:,} of job {job}",
    "member removed": "{member} was removed from the cluster ({members} remaining): {reason}",
    "member replaced": "{member} rejoined as a new incarnation: {reason}",
    "members left out": "members dropped in recovery: {members}",
    "node began a new life": "{this_node} is restarting as a new incarnation: {reason}",
    "node started": "{this_node} started incarnation {incarnation} in cluster {cluster}",
    "old history lives": "{peer} has a different history: {reason}",
    "other history met": "{peer} has a different history: {reason}",
    "peer connected": "connected to {peer} at {address}",
    "peer heard again": "{peer} is reachable again",
    "peer left": "{peer} left",
    "peer lost": "lost the connection to {peer}: {reason} ({phase})",
    "plan mismatch": "{reason}",
    "quorum back": "quorum restored in the cluster of {members} members",
    "recovery begun": "cluster recovery started ({reason})",
    "recovery given up": "cluster recovery aborted: {reason}",
    "replica diverged": "the replica on {this_machine} diverged: {reason}",
    "replica rounded differently": "{this_machine}'s optimizer rounds differently: {reason}",
    "replicas differ": "the replica on {peer} differs at entry {entry}",
    "links checked": "checked the link with {peer}: {reason}",
    "mode changed": "the job continues {mode}",
    "result not fetched": "could not fetch the result of entry {entry} from {peer}: {reason}",
    "round passed over": "{reason}",
    "speed not plausible": (
        "{member} reported an implausible time of {busy_us} µs for {units} samples; its "
        "throughput was clamped"
    ),
    "shares changed": "shares changed to {shares}: {reason}",
    "state file lost": "{file} is missing and could not be restored: {reason}",
    "state files lost, written back": "restored files that were deleted from {at}: {files}",
    "state given up": "discarded the state at entry {entry}: {reason}",
    "state not stored before it is gone on from": (
        "recovery continues from a state that {this_machine} could not write to disk: {reason}"
    ),
    "state installed": "installed the state at entry {entry} from {source} in {seconds:.1f} s",
    "state lost": "{this_machine} lost the state of job {job}: {reason}",
    "state not fetched": "could not fetch the state from {peer}: {reason}",
    "tree changed": "plan changed to {plan}, first tree {tree}: {reason}",
    "version differs": "{peer} is up, but {reason} than {this_machine}",
    "view mismatch": "{reason}",
    "votes given up": (
        "{this_node} is restarting as a new incarnation so that the cluster can recover"
    ),
    "votes not given up": "{this_node} cannot restart as a new incarnation: {reason}",
    "worker failed": "the worker of job {job} failed: {reason}",
    "worker lost": "restarting the worker of job {job}: {reason}",
    "woke up": "{this_machine} was suspended or stalled for {seconds} s",
}
"""Format string for each known event. The placeholders are the event's fields."""

_BRIEF_FORMATS: Final = {
    "attempt broken": "a round was aborted, {link}: {reason}",
    "attempt repeated": "retrying a round {who}",
    "ballot started": "{this_machine} is asking the other members to continue",
    "caught up": "{this_machine} caught up",
    "daemon started": "greedw {version} started on {this_machine}",
    "entry refused": "rejected a proposal from {peer}: {reason}",
    "entry taken over": "{by} is taking over the round from {leader}",
    "fell behind": "{this_machine} fell behind and is catching up",
    "history differs": "{peer} has a conflicting history; {this_node} is stopping",
    "lineage begun": "the cluster recovered with {members} members ({reason})",
    "lineage followed": "joined the recovered cluster ({reason})",
    "member replaced": "{member} rejoined after a restart",
    "node began a new life": "{this_node} is rejoining the cluster: {reason}",
    "node started": "{this_machine} started in cluster {cluster}",
    "peer lost": "lost the connection to {peer}: {reason}",
    "replica diverged": "the replica on {this_machine} diverged after round {round:,}",
    "replica rounded differently": "{this_machine}'s optimizer rounds differently",
    "replicas differ": "the replica on {peer} differs",
    "result not fetched": "could not fetch the result of a round from {peer}: {reason}",
    "state given up": "discarded the local state: {reason}",
    "state installed": "installed the state from {source} in {seconds:.1f} s",
    "votes given up": "{this_node} is rejoining so that the cluster can recover",
    "votes not given up": "{this_node} cannot rejoin the cluster: {reason}",
}
"""Brief variants without protocol details: entries, attempts, incarnations and phases."""

DETAIL_EVENTS: Final = frozenset(
    {
        "attempt broken",
        "attempt repeated",
        "ballot started",
        "entry taken over",
        "invitation redeemed",
        "leader changed",
        "links checked",
        "members left out",
        "mode changed",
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
"""Low-level events, which brief listings and the dashboard omit."""


def full_text(event: str, fields: Mapping[str, Field], own_name: str = "") -> str:
    """Return an event's full text, or its name and fields if it has no format string."""
    template = _FORMATS.get(event)
    if template is not None:
        try:
            text = _fill(template, fields, own_name)
            return text + (_metrics_suffix(fields) if event == "job finished" else "")
        except (KeyError, ValueError):  # another greedw version sends different fields
            pass
    listed = ", ".join(f"{n} {value}" for n, value in fields.items() if value not in ("", None))
    return f"{event} ({listed})" if listed else event


def _metrics_suffix(fields: Mapping[str, Field]) -> str:
    """Return the known values of a program's metrics, from the fields ``metric_NAME``."""
    return "".join(
        f", {name.removeprefix('metric_')} {formatting.metric(value)}"
        for name, value in fields.items()
        if name.startswith("metric_") and isinstance(value, int | float)
    )


def _fill(template: str, fields: Mapping[str, Field], own_name: str) -> str:
    """Fill a template. A reader on another machine needs ``own_name`` instead of "this node"."""
    own = {"this_node": own_name or "this node", "this_machine": own_name or "this machine"}
    return _fix_plurals(template.format_map({**fields, **own}))


def _fix_plurals(text: str) -> str:
    """Replace "1 members" and "1 rounds" with the singular."""
    return _PLURAL_OF_ONE.sub(r"1 \1", text)


def brief_text(event: str, fields: Mapping[str, Field], own_name: str = "") -> str:
    """Return an event's text without protocol details."""
    template = _BRIEF_FORMATS.get(event)
    if template is not None:
        with contextlib.suppress(
            KeyError, ValueError
        ):  # another greedw version sends different fields
            return _fill(template, fields, own_name)
    return full_text(event, fields, own_name)


def format_line(
    event: ReportedEvent, to_text: Callable[[str, Mapping[str, Field]], str] = full_text
) -> str:
    """Format an event with its local time and number, indenting continuation lines."""
    when = datetime.fromisoformat(event.time).astimezone()
    mark = "" if event.severity == "info" else f"{event.severity}: "
    head = f"{when:%Y-%m-%d %H:%M:%S}  {event.sequence:>6}  "
    text = to_text(event.event, event.fields).replace("\n", "\n" + " " * len(head))
    return f"{head}{mark}{text}"
