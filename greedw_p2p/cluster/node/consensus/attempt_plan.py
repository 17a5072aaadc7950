"""An attempt's sample range and plan, and validation of the entry that it produces."""

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.config import Config
from greedw_p2p.description.mode import Shares
from greedw_p2p.description.passes.costs import Deal, PlannedShare
from greedw_p2p.description.program_settings import Regrouping
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.round_traffic import sent_bytes
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_CONTENT, MemberId, NodeId
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.shares.allocation import spans_for_attempt, timings_of
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX
from greedw_p2p.plan.view import View
from greedw_p2p.reduction.parts import Contribution
from greedw_p2p.wire.messages import Start


def units_of(kind: EntryKind, job: JobState) -> tuple[int, int]:
    """Return an attempt's range [start, stop): a round's samples or the held-out samples.

    For a solo segment this is the range of its first round; the number of rounds is known only when
    the segment ends.
    """
    if kind is EntryKind.EVALUATION:
        return 0, job.spec.held_out
    return job.spec.batch_range(job.next_round)


def plan_attempt(view: View, job: JobState, start: Start) -> Plan:
    """Return the plan that every participant derives from a ``Start``."""
    first, stop = units_of(start.kind, job)
    nbytes = sent_bytes(job.spec) if start.kind is EntryKind.ROUND else 0
    return make_plan(
        view,
        nodes_of(start.participants),
        stop - first,
        nbytes,
        start.ballot.owner,
        before=[nodes_of(members) for members in start.earlier_participants],
        avoid=[(pair.one, pair.other) for pair in start.avoid],
        star=start.star,
        without_samples=nodes_of(start.without_samples),
    )


def deal_of(view: View, job: JobState, start: Start) -> Deal:
    """Return the deal that every participant derives from a ``Start``.

    It has the shares of the first attempt, so that later attempts can keep their partial sums. It
    is empty if a machine's costs are unknown or rule it out, or if the user has limited the shares.
    """
    spec, workload = job.spec, view.workload
    is_free = spec.mode.shares is Shares.ADAPTIVE and workload.max_share_percent == 100
    if start.kind is not EntryKind.ROUND or spec.regrouping is Regrouping.NONE or not is_free:
        return ()
    nodes = nodes_of((*start.earlier_participants, start.computing)[0])
    first, stop = units_of(start.kind, job)
    limits = workload.micro_batch_size, workload.max_share_percent, workload.min_share
    spans = spans_for_attempt((nodes,), stop - first, view.share_speeds, *limits)
    timings = dict(zip(nodes, timings_of(nodes, view.speeds), strict=True))
    costs = {speed.node: speed.costs for speed in view.speeds if speed.costs.typical}
    shares: list[PlannedShare] = []
    for span in filter(lambda one: one.units, spans):
        if span.node not in costs or costs[span.node].is_dealing_slow:
            return ()
        fixed_ns, unit_ns = timings[span.node]
        time_ns = min(fixed_ns + span.units * unit_ns, TIME_NS_MAX)
        shares.append(PlannedShare(span.start, span.units, time_ns, costs[span.node]))
    return tuple(shares)


def nodes_of(members: tuple[MemberId, ...]) -> tuple[NodeId, ...]:
    """Return the members' nodes, sorted."""
    return tuple(sorted(member.node for member in members))


def is_well_formed(start: Start, config: Config) -> bool:
    """Return whether a plan can be derived from a ``Start``.

    Each list of computing members must be a non-empty subset of the previous list, or of the config
    if it is the first. The participants must be distinct members, and include the ballot's owner.
    """
    wider = set(config.ids)
    if len(wider.intersection(start.participants)) != len(start.participants):
        return False
    for members in (*start.earlier_participants, start.computing):
        narrower = set(members)
        if not narrower or len(narrower) != len(members) or not narrower <= wider:
            return False
        wider = narrower
    return start.ballot.owner in nodes_of(start.participants)


def validation_error(entry: Entry, config: Config, job: JobState | None) -> str:
    """Return why an entry is invalid after ``config`` and ``job``, or "" if it is valid.

    A correct proposer never proposes an invalid entry. The main check is that the contributions
    cover each of the round's samples exactly once.
    """
    if entry.config.find(entry.leader) is None:
        return "its leader is not a member"
    if entry.kind is EntryKind.CONFIG:
        plain = entry.result == NO_CONTENT and entry.outcome is None and not entry.contributions
        if not plain:
            return "it is a config entry but has a training result"
        after = entry.job
        keeps_job = job is None or (
            after is not None and after.spec == job.spec and _is_same_or_skipped_round(job, after)
        )
        return "" if keeps_job else "it advances the running job without a round, or drops the job"
    if job is None or entry.outcome is None or entry.job is None:
        return "it requires a running job, but there is none"
    first, stop = job.next_round, entry.job.next_round
    has_expected_evaluations = not entry.evaluations
    if entry.kind is EntryKind.SEGMENT:
        is_next = first < stop <= job.spec.rounds and not job.evaluation_due
        units = job.spec.samples_between(first, stop) if is_next else 0
        has_expected_evaluations = _has_scheduled_evaluations(entry, job.spec, first)
    else:
        is_next = stop == first + (entry.kind is EntryKind.ROUND)
        start, end = units_of(entry.kind, job)
        units = end - start
    checks = {
        "a non-member computed samples": any(
            part.member not in config for part in entry.contributions
        ),
        f"its contributions do not cover its {units} samples, each once": not covers(
            entry.contributions, units
        ),
        (
            f"its contributions are not aligned to micro-batches of {job.spec.unit_samples} samples"
        ): any(part.start % job.spec.unit_samples for part in entry.contributions if part.units),
        f"it counts {entry.outcome.samples} samples instead of {units}": entry.outcome.samples
        != units,
        "its evaluations do not match the schedule": not has_expected_evaluations,
        "it is a solo segment without exactly one trainer": (
            entry.kind is EntryKind.SEGMENT and len(entry.contributions) != 1
        ),
        f"it does not continue from round {first} of job {job.spec.id}": (
            not is_next or entry.job.spec != job.spec
        ),
    }
    return "; ".join(fault for fault, holds in checks.items() if holds)


def _has_scheduled_evaluations(segment: Entry, spec: JobSpec, first: int) -> bool:
    """Return whether a solo segment after ``first`` rounds has its scheduled evaluations.

    An evaluation at the end of the segment may follow as a separate entry.
    """
    assert segment.job is not None, "a solo segment belongs to a job"
    stop, reported = (
        segment.job.next_round,
        [evaluation.rounds_done for evaluation in segment.evaluations],
    )
    scheduled = [done for done in range(first + 1, stop) if spec.is_evaluated_after(done)]
    last = [stop] if spec.is_evaluated_after(stop) else []
    is_complete = all(
        evaluation.metrics.samples == spec.held_out for evaluation in segment.evaluations
    )
    return is_complete and reported in (scheduled, scheduled + last)


def _is_same_or_skipped_round(before: JobState, after: JobState) -> bool:
    """Return whether the job is at the same round, or has advanced by one skipped round.

    Releases up to 0.8.0 skipped rounds, and an acceptor may have stored such an entry.
    """
    advanced = after.next_round - before.next_round
    return advanced == 0 or (
        advanced == 1 and after.consecutive_skips == before.consecutive_skips + 1
    )


def covers(contributions: tuple[Contribution, ...], units: int) -> bool:
    """Return whether the contributions cover each unit in [0, ``units``) exactly once."""
    reached = 0
    for start, count in sorted((part.start, part.units) for part in contributions if part.units):
        if start != reached:
            return False
        reached += count
    return reached == units
