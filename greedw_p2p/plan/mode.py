"""Choose between data-parallel and single-node mode, and the solo trainer.

In single-node mode one member trains solo segments of many rounds, and the others replicate the
resulting state. Every node derives the same choice from the log, so all costs are integers and all
ties break by node id.

The cost of a mode is its time per round: measured if the job has used the mode
(``plan.measured_steps``, ``plan.solo_times``), and otherwise predicted. The cost of another mode
than the current one includes the state transfers of a switch, spread over the remaining rounds.

Rules:

1. A job starts in the cheapest mode. It also switches to that mode at once if the conditions are
   new, if its solo trainer has just joined or recovered, or if the transfers of a round have become
   much slower than a solo trainer.
2. A mode's first measurement is compared at once with the other measured modes. The second
   window of rounds is also compared with the predicted ones.
3. Otherwise a switch needs evidence: the time lost against the cheapest other mode must add up to
   ``LOST_PERCENT`` of the remaining time. Earlier gains of data-parallel rounds count against it.
4. A prediction may be wrong. After its first measurement, a job therefore tries the other mode,
   unless that is hopeless or the trial too expensive. A script's own steps replace the trial of
   its machine, and of those with a similar speed.
5. A job that has left the rounds tries them again if the prediction promises a gain, at growing
   intervals.
6. Among solo trainers of similar speed, the one with the fastest uplink trains, because the others
   download its state. On another machine than the script's, a round costs at least the transfer of
   the kept states.
7. Rounds in which only one member has a share cannot beat that member alone. They end without a
   margin or further evidence, and are not tried.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import ActiveSet, Links, links_of
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.followers import state_transfer_costs, trial_segment_us
from greedw_p2p.plan.measured_steps import (
    ROUNDS_MIN,
    WARM_UP_ROUNDS,
    WINDOW_ROUNDS,
    are_mostly_slower,
    measured_round_ns,
    reported_round_ns,
    with_only,
    with_round,
    with_segment,
)
from greedw_p2p.plan.shares.allocation import round_shares
from greedw_p2p.plan.shares.speeds import is_clearly_faster
from greedw_p2p.plan.solo_times import first_segment_percent, solo_times, with_own_waits
from greedw_p2p.plan.standby import current_active_set, included_nodes, next_active_set
from greedw_p2p.plan.view import ActiveMembers, MeasuredSteps, RoundReport, Speed, View, Workload

MARGIN_PERCENT: Final = 10
"""Speedup that a mode needs to replace the current one; it covers prediction error."""

MEASURED_MARGIN_PERCENT: Final = 3
"""The margin at a job's start, and once data-parallel rounds are measured. It is small because a
cluster must not be slower than one of its machines."""

SOLO_MARGIN_PERCENT: Final = 25
"""Margin between two solo trainers. Only the current one reports its sustained speed."""

HOPELESS_PERCENT: Final = 30
"""A mode is not tried if it is predicted to be this much slower than the measured one."""

LOST_PERCENT: Final = 2
"""Part of its remaining time that a job may lose before a switch, or in a trial."""

SWITCH_NS: Final = 160_000_000
"""The least cost of a switch: a snapshot, a new leader and the warm-up."""

LOST_NS_MAX: Final = 30_000_000_000
"""Upper limit of the loss before a switch, for long jobs, and of the gains that offset it."""

SEGMENTS_MIN: Final = 3
"""The fewest consecutive slow segments that end a trainer's turn."""

RETRY_FACTOR: Final = 4
"""A retry of the rounds must promise this multiple of its cost. The wait before it starts at that
cost, and grows 16-fold."""


@dataclass(frozen=True, slots=True)
class Mode:
    """An execution mode; the default is data-parallel."""

    solo: NodeId | None = None
    """The solo trainer in single-node mode."""


@dataclass(frozen=True, slots=True)
class RemainingWork:
    """The remaining rounds of a running job, and the size of its state."""

    rounds: int
    state_bytes: int
    kept_states: int = 0
    """The number of states that a script will read on the node that has submitted the job."""

    follows_own_steps: bool = False
    """Whether the job continues a training that its script has begun."""


@dataclass(frozen=True, slots=True)
class ModeState:
    """The fields of a ``View`` that ``next_mode`` decides."""

    solo: NodeId | None = None
    prediction_error_ns: int | None = None
    active_set: ActiveMembers | None = None
    sustained_percent: int = 0
    lost_ns: int = 0
    steps: MeasuredSteps | None = None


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
    margin_percent: int = MARGIN_PERCENT,
) -> Mode:
    """Return the cheapest mode if it beats the current one by the margin, else the current one.

    Ties go to data-parallel mode, then to the lower node id.

    Args:
        current: the current mode. If it has no cost, it cannot continue and no margin applies.
        costs: the cost of each candidate.
        send_costs: each member's state transfer cost and upload cost. Among solo trainers within
            ``MARGIN_PERCENT`` of the cheapest, the one with the lowest send cost wins, because the
            other members must fetch its state.
        margin_percent: the margin between data-parallel and single-node mode.
    """

    def beats_current(mode: Mode) -> bool:
        if current is None or current not in costs:
            return True
        are_both_solo = mode.solo is not None and current.solo is not None
        margin = SOLO_MARGIN_PERCENT if are_both_solo else margin_percent
        return is_faster(costs[mode], costs[current], margin)

    ranked = sorted(costs, key=lambda m: (costs[m], m.solo or ""))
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


@dataclass(frozen=True, slots=True)
class _Comparison:
    """The modes after an entry.

    Attributes:
        round_ns: each mode's time per round.
        costs: the same with the state transfers of a switch.
        best: the cheapest mode if it beats the current one by the margin, else the current one.
        measured: the modes whose time was measured.
        planned_ns: the predicted time of a data-parallel round.
        transfer_ns: each solo trainer's time to replicate a state.
        rounds: the remaining rounds; 0 if they are unknown.
        script_ns: the solo time of a script's machine if the job follows its own steps, else 0.
    """

    current: Mode
    round_ns: dict[Mode, int]
    costs: dict[Mode, int]
    best: Mode
    measured: frozenset[Mode]
    planned_ns: int
    transfer_ns: Mapping[NodeId, int]
    rounds: int
    script_ns: int

    @property
    def alternative(self) -> Mode:
        """The cheapest other mode."""
        others = (mode for mode in self.costs if mode != self.current)
        return min(others, key=lambda mode: (self.costs[mode], mode.solo or ""))

    @property
    def affordable_ns(self) -> int:
        """``LOST_PERCENT`` of the remaining time."""
        return self.rounds * min(self.costs.values()) * LOST_PERCENT // 100

    @property
    def lost_ns_max(self) -> int:
        """The lost time that justifies a switch."""
        return min(max(self.affordable_ns, SWITCH_NS), LOST_NS_MAX)


def next_mode(
    view: View | None,
    config: Config,
    all_members: ActiveSet,
    links: Links,
    speeds: tuple[Speed, ...],
    share_speeds: tuple[Speed, ...],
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
        share_speeds: the speeds that determine the shares.
        reports: the entry's reports.
        workload: the size of a round, and which modes the job permits.
        remaining: the job's remaining work; if None, state transfer costs are ignored.
    """
    solo, percent = (None, 0) if view is None else (view.solo_trainer, view.sustained_percent)
    if view is not None and solo is not None:
        percent = percent or first_segment_percent(view.speeds, speeds, workload.solo_units)
    if view is None or solo is not None:  # otherwise all members have just been measured
        speeds = with_own_waits(speeds)
    recorded = None if view is None else view.active_set
    active = current_active_set(view, all_members, config, links, workload)
    steps, is_new = _next_steps(view, active, speeds, reports, workload)
    measured_ns, error_ns = measured_round_ns(steps), None
    if solo is None and speeds and measured_ns:
        error_ns = measured_ns - active.planned_ns(speeds, workload)
    if workload.standby_units:
        has_rounds = view is not None and solo is None
        active = next_active_set(
            active,
            all_members,
            config,
            links,
            share_speeds,
            workload,
            prediction_error_ns=error_ns,
            state_bytes_per_round=_state_bytes_per_round(remaining) if has_rounds else 0,
        )
    active_set = None if active is all_members else ActiveMembers(active.nodes, active.stripes)
    has_one_share = _has_one_share(active, share_speeds, workload)
    has_other_members = (active_set and active_set.nodes) != (recorded and recorded.nodes)
    if has_other_members and solo is None:
        steps, error_ns = replace(steps, rounds_ns=()), None  # the rounds had other shares
    if len(included := included_nodes(all_members, workload)) == 1:
        only = included[0] if workload.solo_units else None
        return ModeState(only, error_ns, active_set, percent, 0, steps)

    state = ModeState(solo, error_ns, active_set, percent, 0, steps)
    modes = _compare(state, active, all_members, config, links, speeds, workload, remaining)
    chosen, lost_ns = modes.best, 0
    if view is not None and chosen.solo is not None:
        is_new |= chosen.solo in _new_or_recovered(view, speeds)
    if view is not None and not is_new and modes.current in modes.costs and len(modes.costs) > 1:
        if solo is None:
            is_known = view.steps is not None and view.steps.transfer_ns == active.transfer_ns
            # Sparse gradients may need less time than predicted, so a measured round must agree.
            round_ns = reported_round_ns(reports) or modes.round_ns[modes.current]
            bound_ns, chosen = min(active.transfer_ns, round_ns), modes.alternative
            if not is_known and is_faster(modes.costs[chosen], bound_ns, HOPELESS_PERCENT):
                steps = with_only(steps, round_ns, active.transfer_ns)
            else:
                chosen, lost_ns = _after_round(modes, steps, view.lost_ns, reports)
        else:
            chosen, lost_ns = _after_segment(modes, steps, view.lost_ns, reports)
    if chosen.solo is None and has_one_share:
        fastest = min(modes.costs, key=lambda m: (modes.costs[m], not m.solo, m.solo))
        chosen = fastest if solo is None or modes.best == chosen else modes.best
    if chosen == modes.current:
        return dataclasses.replace(state, lost_ns=lost_ns)
    steps = replace(steps, entries=0)
    if chosen.solo is None:
        steps = MeasuredSteps(retries=steps.retries + bool(steps.rounds_ns))
    elif has_one_share and solo is None and (last_ns := reported_round_ns(reports)):
        steps = with_only(steps, last_ns, active.transfer_ns)
    return ModeState(chosen.solo, None, active_set, percent, 0, steps)


def _next_steps(
    view: View | None,
    active: ActiveSet,
    speeds: Sequence[Speed],
    reports: Sequence[RoundReport],
    workload: Workload,
) -> tuple[MeasuredSteps, bool]:
    """Return the measurements after an entry, and whether the conditions are new.

    They are new if a member's speed is first known, if its CPU limit or its rounding has changed,
    or if a follower or the links have become clearly faster. Running rounds are measured anyway,
    but earlier ones are forgotten.
    """
    if view is None:
        return MeasuredSteps(), True
    steps = view.steps or MeasuredSteps()
    limits = {speed.node: speed.allowed_percent for speed in view.speeds}
    is_new = any(limits.get(speed.node) != speed.allowed_percent for speed in speeds)
    is_new |= workload.rounding_signatures != view.workload.rounding_signatures
    if view.solo_trainer is None:
        if round_ns := reported_round_ns(reports):
            steps = with_round(steps, round_ns, active.transfer_ns)
        return steps, is_new and not measured_round_ns(steps)
    if segment_ns := sum(1_000 * report.solo_rounds * report.busy_us for report in reports):
        steps = with_segment(steps, segment_ns)
    if is_new or is_faster(active.transfer_ns, steps.transfer_ns, HOPELESS_PERCENT):
        return MeasuredSteps(entries=steps.entries), True
    # Timings may be faster than a member ever is in rounds, so only one retry rests on them.
    if _new_or_recovered(view, speeds) and not (steps.retries and steps.rounds_ns):
        return replace(steps, rounds_ns=(), retries=steps.retries + bool(steps.rounds_ns)), True
    return steps, False


def _has_one_share(active: ActiveSet, speeds: Sequence[Speed], workload: Workload) -> bool:
    shares = round_shares(active.nodes, speeds, workload, workload.units)
    return sum(map(bool, shares.micro_batches)) == 1


def _new_or_recovered(view: View, speeds: Sequence[Speed]) -> list[NodeId]:
    """Return the members with a first timing, and the idle ones with a clearly faster timing."""
    earlier = {speed.node: speed for speed in view.speeds}
    computing = view.active_nodes if view.solo_trainer is None else (view.solo_trainer,)
    return [
        speed.node
        for speed in speeds
        if speed.node not in earlier
        or (speed.node not in computing and is_clearly_faster(speed, earlier[speed.node]))
    ]


def _state_bytes_per_round(remaining: RemainingWork | None) -> int:
    return 0 if remaining is None else remaining.state_bytes // max(remaining.rounds, 1)


def _compare(
    state: ModeState,
    active: ActiveSet,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    speeds: Sequence[Speed],
    workload: Workload,
    remaining: RemainingWork | None,
) -> _Comparison:
    """Compare the solo trainers with data-parallel mode on the active set."""
    solo, steps = state.solo, state.steps or MeasuredSteps()
    current, network, work = Mode(solo), all_members.network, remaining or RemainingWork(0, 0)
    planned_ns, measured_ns = active.planned_ns(speeds, workload), measured_round_ns(steps)
    ns_per_mib = links.cached("transfers", config, lambda: state_transfer_costs(network, config))
    transfer_ns = {node: ns * work.state_bytes // MIB for node, ns in ns_per_mib.items()}
    # The user of the job gets the result on its origin without a transfer.
    origins = {speed.node for speed in speeds if speed.is_origin}
    per_round_ns: dict[NodeId | None, int] = {
        node: ns // max(work.rounds, 1)
        for node, ns in transfer_ns.items()
        if node == solo or node not in origins
    }
    round_ns = {Mode(): measured_ns or planned_ns}
    for node, ns in solo_times(network.nodes, speeds, workload, state.sustained_percent).items():
        kept_ns = 0 if node in origins else work.kept_states * per_round_ns[node]
        round_ns[Mode(node)] = max(ns, kept_ns)
    costs = mode_costs(current, round_ns, per_round_ns)
    send_costs: dict[NodeId | None, tuple[int, int]] = {
        node: (per_round_ns.get(node, 0), upload)
        for node, upload in zip(network.nodes, network.upload, strict=True)
    }
    is_start = solo is None and not steps.entries
    margin = MEASURED_MARGIN_PERCENT if measured_ns or is_start else MARGIN_PERCENT
    best = select(current, costs, send_costs, margin_percent=margin)
    measured = {Mode(speed.node) for speed in speeds if speed.has_trained_solo}
    script_ns = sum(round_ns.get(Mode(node), 0) for node in origins if work.follows_own_steps)
    if measured_ns:
        measured.add(Mode())
    return _Comparison(
        current,
        round_ns,
        costs,
        best,
        frozenset(measured),
        planned_ns,
        transfer_ns,
        work.rounds,
        script_ns,
    )


def _after_round(
    modes: _Comparison,
    steps: MeasuredSteps,
    lost_ns: int,
    reports: Sequence[RoundReport],
) -> tuple[Mode, int]:
    """Return the next mode and ``View.lost_ns`` after an entry in data-parallel mode."""
    solo, newest_ns = modes.alternative, reported_round_ns(reports)
    solo_ns = modes.costs[solo]
    if not newest_ns or steps.entries <= WARM_UP_ROUNDS:
        return modes.current, lost_ns
    lost_ns += newest_ns - solo_ns * (100 + MEASURED_MARGIN_PERCENT) // 100
    lost_ns = min(max(lost_ns, -LOST_NS_MAX), modes.lost_ns_max)
    if modes.current not in modes.measured:
        return modes.current, lost_ns
    is_first = steps.entries == WARM_UP_ROUNDS + WINDOW_ROUNDS
    is_second = steps.entries == WARM_UP_ROUNDS + 2 * WINDOW_ROUNDS
    is_proven = lost_ns >= modes.lost_ns_max or (is_second and are_mostly_slower(steps, solo_ns))
    is_proven |= is_first and modes.best in modes.measured
    if is_proven and modes.best != modes.current:
        return modes.best, lost_ns
    return solo if is_first and _should_try_solo(modes, solo) else modes.current, lost_ns


def _should_try_solo(modes: _Comparison, solo: Mode) -> bool:
    assert solo.solo is not None, "the alternatives to rounds are solo trainers"
    round_ns, solo_ns = modes.round_ns[Mode()], modes.costs[solo]
    if modes.script_ns and not is_faster(solo_ns, modes.script_ns, SOLO_MARGIN_PERCENT):
        return False
    if len(modes.measured) > 1 or is_faster(round_ns, solo_ns, HOPELESS_PERCENT):
        return False
    loss_ns = 1_000 * trial_segment_us(solo_ns) * max(solo_ns - round_ns, 0) // solo_ns
    return SWITCH_NS + loss_ns + modes.transfer_ns[solo.solo] <= modes.affordable_ns


def _after_segment(
    modes: _Comparison, steps: MeasuredSteps, lost_ns: int, reports: Sequence[RoundReport]
) -> tuple[Mode, int]:
    """Return the next mode and ``View.lost_ns`` after an entry in single-node mode."""
    rounds = sum(report.solo_rounds for report in reports)
    if not rounds:
        return modes.current, lost_ns
    if modes.best == modes.current:
        return Mode() if _should_try_rounds(modes, steps) else modes.current, 0
    if steps.entries == 1 and modes.best == Mode():
        return modes.best, 0
    loss_ns = rounds * (modes.costs[modes.current] - modes.costs[modes.best])
    lost_ns += min(loss_ns, modes.lost_ns_max // SEGMENTS_MIN + 1)
    return modes.best if lost_ns >= modes.lost_ns_max else modes.current, lost_ns


def _should_try_rounds(modes: _Comparison, steps: MeasuredSteps) -> bool:
    assert modes.current.solo is not None, "a segment has a trainer"
    solo_ns, round_ns = modes.round_ns[modes.current], modes.round_ns[Mode()]
    slower_ns = max(round_ns - solo_ns, 0)
    # A trial ends after its first window, or once it has lost enough.
    early_ns = max(ROUNDS_MIN * slower_ns, modes.lost_ns_max) + WARM_UP_ROUNDS * slower_ns
    loss_ns = min((WARM_UP_ROUNDS + WINDOW_ROUNDS) * slower_ns, early_ns)
    cost_ns = SWITCH_NS + loss_ns + modes.transfer_ns[modes.current.solo]
    if Mode() not in modes.measured:
        is_hopeless = is_faster(solo_ns, round_ns, HOPELESS_PERCENT)
        return steps.entries == 1 and not is_hopeless and cost_ns <= modes.affordable_ns
    gain_ns = modes.rounds * (solo_ns - modes.planned_ns)
    if not is_faster(modes.planned_ns, solo_ns) or gain_ns < RETRY_FACTOR * cost_ns:
        return False
    # The first retry is early, because a job's first rounds may have met a passing load.
    return steps.solo_ns >= cost_ns << (4 * min(steps.retries, 8))


# -- estimates ------------------------------------------------------------------------------------


def estimate_modes(view: View, units: int = 0) -> ModeEstimates | None:
    """Return the round time of each mode; None if the job has no choice or no speed is known.

    To get estimates for a job that has no choice, pass its samples per round as ``units``.
    """
    workload, speeds = view.workload, view.speeds
    if view.solo_trainer is not None:
        speeds = with_own_waits(speeds)
    if units:
        workload = replace(workload, solo_units=units)
    if not workload.units or not speeds:
        return None
    all_members = active = ActiveSet.with_stripes(view.stripes, network_of(view), workload)
    if view.active_set is not None:
        active = ActiveSet.from_record(view.active_set, links_of(view), workload)
    error_ns = view.prediction_error_ns
    if view.solo_trainer is not None and view.steps is not None:
        measured_ns = measured_round_ns(view.steps)
        error_ns = measured_ns - active.planned_ns(speeds, workload) if measured_ns else None
    return ModeEstimates(
        solo_times(view.members, speeds, workload, view.sustained_percent),
        active.round_ns(speeds, workload, error_ns),
        all_members.round_ns(speeds, workload, error_ns),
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
    speeds = with_own_waits(view.speeds)
    times = solo_times(view.members, speeds, view.workload, view.sustained_percent)
    ranked = sorted(times, key=lambda other: (times[other], other))
    if node not in times:
        return ranked
    return [other for other in ranked if is_faster(times[other], times[node], SOLO_MARGIN_PERCENT)]
