"""Choose the execution mode: data-parallel, data-parallel with standby members, or single-node.

In single-node mode one member trains solo segments of many rounds, and the others replicate the
resulting state. Every node derives the same choice from the log, so all costs are integers and all
ties break by node id.

**Cost.** The cost of a mode is its time per round, including the parameter broadcast between
devices that round differently. The cost of any mode but the current one also includes the state
transfers that a switch causes, spread over the job's remaining rounds: one from the current solo
trainer and one from the new one.

**Hysteresis.** The cheapest mode replaces the current one when both conditions hold:

1. It is cheaper by a margin, which grows with the uncertainty of the estimates (``select``).
2. The time that consecutive entries have lost by not using a cheaper mode adds up to the cost of a
   switch. ``View.switch_progress_percent`` holds the running total. Reaching it takes two to eight
   entries, so one late round changes nothing.

The second condition filters timing noise. It is waived when the cause is not noise: a job starts,
the solo trainer is paused or has left, a member reports outside a segment (a newcomer's speed, a
CPU throttle), or even the predicted time of a single data-parallel round exceeds the alternative by
the cost of a switch. It is also waived between active sets, where a switch only changes the plan.

**Timed solo rounds.** A member's speed in data-parallel rounds includes copying and compressing its
gradient, and the CPU time that its daemon takes. PyTorch jobs are therefore also timed in
single-node mode (``Speed.solo_ns``). That time does not share the rounds' delays, such as those
during a script's evaluation, so the second condition needs more evidence: the cumulative sum of the
measured rounds' losses (``View.lost_ns``) must reach ``LOST_PERCENT`` of the remaining time. The
gains of faster rounds, earlier ones included, count against it.

**Solo trainer.** Among members of similar speed, the one with the fastest uplink trains, because
the others download its state. On another machine than the script's, a round costs at least the
transfer of the kept states. The prediction error of data-parallel rounds decays in this mode, so
the cluster occasionally retries them.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Final

import msgspec

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import ActiveSet, Links, is_quorum, links_of
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.followers import state_transfer_costs
from greedw_p2p.plan.shares.allocation import (
    PAUSED,
    count_micro_batches,
    per_micro_batch,
    timings_of,
)
from greedw_p2p.plan.shares.speeds import SUSTAINED_PERCENT_MAX
from greedw_p2p.plan.stripe_selection import select_for_network
from greedw_p2p.view import ActiveMembers, RoundReport, Speed, View, Workload

MARGIN_PERCENT: Final = 10
"""Speedup that a mode needs to replace the current one; it covers prediction error."""

MEASURED_MARGIN_PERCENT: Final = 3
"""Margin for a solo trainer against measured data-parallel rounds. It is small because a cluster
must not be slower than one of its machines."""

SOLO_MARGIN_PERCENT: Final = 25
"""Margin between two solo trainers. Only the current one reports an up-to-date speed."""

SOLO_SWITCH_PERCENT: Final = 150
"""Cost of replacing a solo trainer, in percent of a segment. The state transfer takes up to half a
segment, and so does switching back."""

PARALLEL_SWITCH_NS: Final = 160_000_000
"""Cost of leaving data-parallel mode: 8 % of the shortest segment, which is the minimum time before
the cluster can switch back."""

LOSING_ENTRIES_MAX: Final = 8
"""Number of consecutive entries slower than another mode that cause a switch, however small the
difference is."""

LOST_PERCENT: Final = 2
"""Part of its remaining time that a job may lose against a timed solo trainer before a switch."""

LOST_NS_MAX: Final = 30_000_000_000
"""Upper limit of that loss, for long jobs, and of the earlier gains that offset a loss."""

ERROR_DECAY_SEGMENTS: Final = 32
"""Time constant, in solo segments, with which the prediction error of data-parallel rounds decays
in single-node mode. The decay makes the cluster retry data-parallel mode occasionally."""


@dataclass(frozen=True, slots=True)
class Mode:
    """An execution mode; the default is data-parallel with all members."""

    solo: NodeId | None = None
    """The solo trainer in single-node mode."""

    standby: tuple[NodeId, ...] = ()
    """The members outside the active set, sorted."""


@dataclass(frozen=True, slots=True)
class RemainingWork:
    """The remaining rounds of a running job, and the size of its state."""

    rounds: int
    state_bytes: int
    kept_states: int = 0
    """The number of states that a script will read on the node that has submitted the job."""


@dataclass(frozen=True, slots=True)
class ModeState:
    """The fields of a ``View`` that ``next_mode`` decides."""

    solo: NodeId | None = None
    prediction_error_ns: int | None = None
    active_set: ActiveMembers | None = None
    sustained_percent: int = 0
    switch_progress_percent: int = 0
    lost_ns: int = 0


@dataclass(frozen=True, slots=True)
class ModeEstimates:
    """Time per round for each possible solo trainer, for the active set, and for all members."""

    solo_ns: dict[NodeId, int]
    active_ns: int
    all_ns: int


# -- the comparison -------------------------------------------------------------------------------


def mode_costs(
    current: Mode, round_ns: Mapping[Mode, int], transfer_ns: Mapping[NodeId | None, int]
) -> dict[Mode, int]:
    """Return the cost of each mode, from its round time and the state transfer costs per round."""
    leaving_ns = transfer_ns.get(current.solo, 0)
    return {
        mode: ns if mode == current else ns + leaving_ns + transfer_ns.get(mode.solo, 0)
        for mode, ns in round_ns.items()
    }


def select(
    current: Mode | None,
    costs: Mapping[Mode, int],
    send_costs: Mapping[NodeId | None, tuple[int, int]] | None = None,
    *,
    is_measured: bool = False,
) -> Mode:
    """Return the cheapest mode if it beats the current one by the margin, else the current one.

    Ties go to data-parallel mode, then to the larger active set, then to the lower node id.

    Args:
        current: the current mode. If it has no cost, it cannot continue and no margin applies.
        costs: the cost of each candidate.
        send_costs: each member's state transfer cost and upload cost. Among solo trainers within
            ``MARGIN_PERCENT`` of the cheapest, the one with the lowest send cost wins, because the
            other members must fetch its state.
        is_measured: whether the cost of data-parallel mode comes from measured rounds.
    """

    def beats_current(mode: Mode) -> bool:
        if current is None or current not in costs:
            return True
        margin = MARGIN_PERCENT
        if mode.solo is not None and current.solo is not None:
            margin = SOLO_MARGIN_PERCENT
        elif mode.solo is not None and is_measured:
            margin = MEASURED_MARGIN_PERCENT
        return is_faster(costs[mode], costs[current], margin)

    ranked = sorted(costs, key=lambda m: (costs[m], m.solo or "", len(m.standby), m.standby))
    best = ranked[0]
    if current is not None and not beats_current(best):
        return current
    if best.solo is None or not send_costs:
        return best
    close = (m for m in ranked if m.solo is not None and not is_faster(costs[best], costs[m]))
    return min(filter(beats_current, close), key=lambda mode: send_costs[mode.solo])


def is_faster(new_ns: int, old_ns: int, margin_percent: int = MARGIN_PERCENT) -> bool:
    """Return whether a time beats another by the margin."""
    return new_ns * (100 + margin_percent) < old_ns * 100


# -- the decision after an entry ------------------------------------------------------------------


def next_mode(
    view: View | None,
    config: Config,
    all_members: ActiveSet,
    links: Links,
    speeds: tuple[Speed, ...],
    reports: Sequence[RoundReport],
    workload: Workload,
    remaining: RemainingWork | None,
) -> ModeState:
    """Return the execution mode after an entry.

    Args:
        view: the view before the entry; None if the entry starts the job.
        config: the members after the entry.
        all_members: the active set of all members.
        links: the links among all members.
        speeds: the members' speeds, including the entry's reports.
        reports: the entry's reports.
        workload: the size of a round, and which modes the job permits.
        remaining: the job's remaining work; if None, state transfer costs are ignored.
    """
    solo = prediction_error_ns = active_set = None
    sustained_percent = 0
    if view is not None:
        solo, prediction_error_ns, active_set = (
            view.solo_trainer,
            view.prediction_error_ns,
            view.active_set,
        )
        sustained_percent = view.sustained_percent
        if {speed.node for speed in speeds} - {speed.node for speed in view.speeds}:
            prediction_error_ns = None  # the predictions included a member that did not take part
        if workload.rounding_signatures != view.workload.rounding_signatures:
            prediction_error_ns = None  # the predictions had a different parameter broadcast
        if solo is not None:
            sustained_percent = sustained_percent or _sustained_percent(
                view.speeds, speeds, workload.solo_units
            )
    if view is None or solo is not None:  # otherwise all members have just been measured
        speeds = _sustained_speeds(speeds, sustained_percent)

    active = _current_active_set(active_set, all_members, config, links, workload)
    planned_ns = active.planned_ns(speeds, workload)
    prediction_error_ns = next_prediction_error(
        prediction_error_ns, reports, planned_ns, is_solo=solo is not None
    )
    if view is not None and prediction_error_ns is not None and _is_first_segment(view, reports):
        # The segment's speed lacks the costs of rounds, which a return to them would bring back.
        prediction_error_ns += max(active.planned_ns(view.speeds, workload) - planned_ns, 0)
    if workload.standby_units:
        active = _next_active_set(
            active, all_members, config, links, speeds, workload, prediction_error_ns
        )
    active_set = None if active is all_members else ActiveMembers(active.nodes, active.stripes)
    state = ModeState(solo, prediction_error_ns, active_set, sustained_percent)
    if len(included := _included(all_members, workload)) == 1:
        return replace(state, solo=included[0] if workload.solo_units else None)

    # Compare the solo trainers with data-parallel mode on the best active set.
    current, network = Mode(solo=solo), all_members.network
    round_ns = {Mode(solo=n): ns for n, ns in solo_times(network.nodes, speeds, workload).items()}
    round_ns[Mode()] = active.round_ns(speeds, workload, prediction_error_ns)
    origins = {speed.node for speed in speeds if speed.is_origin}
    transfer_ns = _transfer_ns(all_members, config, links, remaining, origins - {solo})
    if remaining is not None and remaining.kept_states:
        # A trainer is no faster than the transfers of the states to a script on another node.
        round_ns |= {
            mode: max(ns, remaining.kept_states * transfer_ns.get(mode.solo, 0))
            for mode, ns in round_ns.items()
            if mode.solo not in origins
        }
    costs = mode_costs(current, round_ns, transfer_ns)
    send_costs: dict[NodeId | None, tuple[int, int]] = {
        node: (transfer_ns.get(node, 0), upload)
        for node, upload in zip(network.nodes, network.upload, strict=True)
    }
    is_measured = prediction_error_ns is not None
    best = select(current, costs, send_costs, is_measured=is_measured)
    if view is None or current not in costs or len(costs) == 1:
        return replace(state, solo=best.solo)
    if solo is None and any(speed.solo_ns for speed in speeds):
        alternative_ns = min(ns for mode, ns in costs.items() if mode != current)
        lost_ns, is_proven = _lost_time(view.lost_ns, reports, alternative_ns, remaining)
        if is_proven and best != current:
            return replace(state, solo=best.solo)
        return replace(state, lost_ns=lost_ns)
    state = replace(state, switch_progress_percent=view.switch_progress_percent)
    return _with_hysteresis(state, best, costs, reports, active.planned_ns(speeds, workload))


def _included(all_members: ActiveSet, workload: Workload) -> tuple[NodeId, ...]:
    """Return the members that the job does not leave out."""
    return tuple(node for node in all_members.nodes if node not in workload.excluded_nodes)


def _current_active_set(
    recorded: ActiveMembers | None,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    workload: Workload,
) -> ActiveSet:
    """Return the recorded active set if it is still valid, else all of the job's members."""
    nodes = _included(all_members, workload) or all_members.nodes
    if recorded is not None and not workload.excluded_nodes and is_quorum(config, recorded.nodes):
        nodes = recorded.nodes
    if nodes == all_members.nodes:
        return all_members
    if recorded is not None and recorded.nodes == nodes:
        return ActiveSet.from_record(recorded, links, workload)
    network = links.among(nodes)
    return ActiveSet.with_stripes(select_for_network(network, workload, ()), network, workload)


def _with_hysteresis(
    state: ModeState,
    best: Mode,
    costs: dict[Mode, int],
    reports: Sequence[RoundReport],
    planned_ns: int,
) -> ModeState:
    """Return the state in the best mode if a switch is justified, else with its lost time."""
    current, is_measured = Mode(solo=state.solo), state.prediction_error_ns is not None
    alternative_ns = min(ns for mode, ns in costs.items() if mode != current)
    progress_percent = state.switch_progress_percent
    if state.solo is None:
        latest_ns, switch_ns = _measured_ns(reports) or planned_ns, PARALLEL_SWITCH_NS
        is_certain = planned_ns - alternative_ns >= switch_ns
    else:
        latest_ns = costs[current]
        switch_ns = latest_ns * SOLO_SWITCH_PERCENT // 100
        is_certain = not all(report.solo_rounds for report in reports)
    if any(report.units for report in reports):
        is_slower = (
            select(current, costs | {current: latest_ns}, is_measured=is_measured) != current
        )
        progress_percent = (
            progress_percent + _lost_time_percent(latest_ns - alternative_ns, switch_ns)
            if is_slower
            else 0
        )
    if best != current and (is_certain or progress_percent >= 100):
        return replace(state, solo=best.solo, switch_progress_percent=0)
    return replace(state, switch_progress_percent=min(progress_percent, 100))


def _is_first_segment(view: View, reports: Sequence[RoundReport]) -> bool:
    """Return whether a segment replaces a timed member's speed in data-parallel rounds."""
    trainers = {report.node for report in reports if report.solo_rounds}
    return any(s.node in trainers and s.solo_ns and not s.is_from_segment for s in view.speeds)


def _lost_time(
    before_ns: int, reports: Sequence[RoundReport], solo_ns: int, remaining: RemainingWork | None
) -> tuple[int, bool]:
    """Return ``View.lost_ns`` after an entry, and whether it justifies leaving the rounds.

    It takes at least three rounds, because the first ones of a job or after a snapshot are slow.
    """
    remaining_ns = 0 if remaining is None else remaining.rounds * solo_ns
    limit_ns = min(max(remaining_ns * LOST_PERCENT // 100, PARALLEL_SWITCH_NS), LOST_NS_MAX)
    measured_ns = _measured_ns([report for report in reports if report.units]) or solo_ns
    lost_ns = before_ns + min(measured_ns - solo_ns, limit_ns // 3 + 1)
    return min(max(lost_ns, -LOST_NS_MAX), limit_ns), lost_ns >= limit_ns


def _lost_time_percent(loss_ns: int, switch_ns: int) -> int:
    """Return an entry's lost time in percent of the switch cost, rounded up; at most 50."""
    return min(max(-(-100 * loss_ns // switch_ns), -(-100 // LOSING_ENTRIES_MAX)), 100 // 2)


def _next_active_set(
    active: ActiveSet,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    speeds: Sequence[Speed],
    workload: Workload,
    prediction_error_ns: int | None,
) -> ActiveSet:
    """Return the active set for data-parallel rounds. It is always a quorum."""
    candidates = [all_members]
    current_ns = active.round_ns(speeds, workload, prediction_error_ns)
    # Fewer members compute no faster, so a subset can save at most the transfer time.
    if speeds and is_faster(current_ns - active.exchange_ns - active.broadcast_ns, current_ns):
        # The older of two members is a quorum. As an active set it would tie with single-node mode
        # and prevent the switch to it, although it needs a log entry for every round.
        subsets = all_members.subsets(links, workload)
        candidates += (s for s in subsets if len(s.nodes) > 1 and is_quorum(config, s.nodes))

    def mode_of(members: ActiveSet) -> Mode:
        return Mode(standby=tuple(sorted(set(all_members.nodes).difference(members.nodes))))

    sets = {mode_of(candidate): candidate for candidate in (*candidates, active)}
    costs = {
        mode: candidate.round_ns(speeds, workload, prediction_error_ns)
        for mode, candidate in sets.items()
    }
    best = sets[select(mode_of(active), costs)]
    return best if best is active or best is all_members else best.with_best_stripes(workload)


def _transfer_ns(
    all_members: ActiveSet,
    config: Config,
    links: Links,
    remaining: RemainingWork | None,
    origins: Container[NodeId],
) -> dict[NodeId | None, int]:
    """Return each member's state transfer cost per remaining round.

    It is zero for ``origins``: the user of the job gets the result there without a transfer.
    """
    if remaining is None:
        return {}
    network = all_members.network
    ns_per_mib = links.cached("transfers", config, lambda: state_transfer_costs(network, config))
    nbytes = remaining.state_bytes // max(remaining.rounds, 1)
    return {node: ns * nbytes // MIB for node, ns in ns_per_mib.items() if node not in origins}


# -- estimates ------------------------------------------------------------------------------------


def estimate_modes(view: View, units: int = 0) -> ModeEstimates | None:
    """Return the round time of each mode; None if the job has no choice or no speed is known.

    To get estimates for a job that has no choice, pass its samples per round as ``units``.
    """
    workload, speeds = view.workload, view.speeds
    if view.solo_trainer is not None:
        speeds = _sustained_speeds(speeds, view.sustained_percent)
    if units:
        workload = msgspec.structs.replace(workload, solo_units=units)
    if not workload.units or not speeds:
        return None
    all_members = active = ActiveSet.with_stripes(view.stripes, network_of(view), workload)
    if view.active_set is not None:
        active = ActiveSet.from_record(view.active_set, links_of(view), workload)
    return ModeEstimates(
        solo_times(view.members, speeds, workload),
        active.round_ns(speeds, workload, view.prediction_error_ns),
        all_members.round_ns(speeds, workload, view.prediction_error_ns),
    )


def trains_solo(view: View, leader: NodeId) -> bool:
    """Return whether the leader trains solo segments.

    A leader that substitutes for a failed solo trainer trains solo only if it is faster than the
    active set.
    """
    if view.solo_trainer is None:
        return False
    estimates = None if view.solo_trainer == leader else estimate_modes(view)
    return (
        estimates is None
        or estimates.solo_ns.get(leader, estimates.active_ns) < estimates.active_ns
    )


def substitutes(view: View, node: NodeId) -> list[NodeId]:
    """Return the members that are clearly faster solo trainers than ``node``, fastest first."""
    if view.solo_trainer is None:
        return []
    times = solo_times(
        view.members, _sustained_speeds(view.speeds, view.sustained_percent), view.workload
    )
    ranked = sorted(times, key=lambda other: (times[other], other))
    if node not in times:
        return ranked
    return [other for other in ranked if is_faster(times[other], times[node], SOLO_MARGIN_PERCENT)]


def solo_times(
    members: Sequence[NodeId], speeds: Iterable[Speed], workload: Workload
) -> dict[NodeId, int]:
    """Return the solo round time of each member that has a known speed and is not paused."""
    if not workload.solo_units:
        return {}
    known = {speed.node: speed for speed in speeds}
    micro_batches = count_micro_batches(workload.solo_units, workload.micro_batch_size)
    timings = timings_of(members, per_micro_batch(tuple(known.values()), workload.micro_batch_size))
    return {
        node: _capped_ns(fixed + micro_batches * unit, known[node])
        for node, (fixed, unit) in zip(members, timings, strict=True)
        if node in known and (fixed, unit) != PAUSED
    }


def _capped_ns(extrapolated_ns: int, speed: Speed) -> int:
    """Limit a time that was extrapolated from a member's shares to that of its timed solo round."""
    timed_ns = speed.solo_ns * 100 // max(speed.allowed_percent, 1)
    return min(extrapolated_ns, timed_ns or extrapolated_ns)


def next_prediction_error(
    before: int | None, reports: Sequence[RoundReport], planned_ns: int, *, is_solo: bool
) -> int | None:
    """Return the EWMA of the time that data-parallel rounds take beyond ``planned_ns``.

    It is None until a round is measured, and negative if computation overlaps the all-reduce. A
    job's first round has warm-up costs, so it counts as twice the planned time at most.
    """
    if is_solo:
        return None if before is None else before - before // ERROR_DECAY_SEGMENTS
    measured_ns = _measured_ns(reports)
    if not measured_ns:
        return before
    observed_ns = measured_ns - planned_ns
    if before is None:
        before, observed_ns = 0, min(observed_ns, planned_ns)
    return before + (observed_ns - before) // (4 if observed_ns > before else 2)


def _measured_ns(reports: Sequence[RoundReport]) -> int:
    """Return the median reported duration of the latest data-parallel round, or 0."""
    durations_us = [report.round_us for report in reports if report.round_us]
    return median_low(durations_us) * 1_000 if durations_us else 0


def _sustained_percent(before: Iterable[Speed], speeds: Iterable[Speed], units: int) -> int:
    """Return the round time of a job's first segment in percent of its prediction, or 0.

    Run-queue wait is excluded because it does not carry over to the other members.
    """
    predicted_ns = {speed.node: speed.idle_solo_ns(units) for speed in before}
    for speed in speeds:
        if speed.best_cpu_unit_ns and predicted_ns.get(speed.node):
            percent = (
                100 * (speed.cpu_fixed_ns + units * speed.cpu_unit_ns) // predicted_ns[speed.node]
            )
            return min(max(percent, 100), SUSTAINED_PERCENT_MAX)
    return 0


def _sustained_speeds(speeds: Iterable[Speed], percent: int) -> tuple[Speed, ...]:
    """Return the speeds that the members would sustain in solo segments.

    The times of a member that was only measured briefly, with warm caches, are scaled by
    ``percent``. Each result uses the member's own run-queue wait. The equalized speeds that
    determine shares are not used, because they would make an idle member look as loaded as the solo
    trainer.
    """
    sustained: list[Speed] = []
    for speed in speeds:
        own_percent = percent if percent and speed.is_new and not speed.best_cpu_unit_ns else 100
        unit_ns, fixed_ns = (
            ns * (1_000_000 + speed.run_queue_us_per_s) * own_percent // 100_000_000
            for ns in (speed.cpu_unit_ns, speed.cpu_fixed_ns)
        )
        solo_ns = (
            speed.solo_ns * (percent if percent and not speed.best_cpu_unit_ns else 100) // 100
        )
        sustained.append(
            msgspec.structs.replace(speed, unit_ns=unit_ns, fixed_ns=fixed_ns, solo_ns=solo_ns)
        )
    return tuple(sustained)
