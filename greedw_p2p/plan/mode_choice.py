"""Choose how a job starts, among the modes that may change its result, by time to the same loss.

The unit of comparison is the progress that one machine makes in one optimizer step. Each candidate
is estimated from the view that the job's first entry would produce. Standby members, the parameter
broadcast and the solo trainer are therefore those that ``plan.mode`` selects once the job runs.

To add a candidate, give it a permission in ``ModeOptions`` and a field in ``ModeCandidate``, and
yield it in ``_Estimator.candidates``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.active_set import ActiveSet, is_quorum, links_of
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.followers import first_followers
from greedw_p2p.plan.matrix_rank import permitted_matrix_ranks, with_compression
from greedw_p2p.plan.mode import MARGIN_PERCENT, RemainingWork, estimate_modes, is_faster
from greedw_p2p.plan.mode_records import ChosenMode, ModeCandidate, ModeName, ModeOptions, StepTime
from greedw_p2p.plan.quorum_cost import worth_excluding
from greedw_p2p.plan.shares.allocation import round_shares
from greedw_p2p.plan.shares.reported_speeds import TIME_NS_MAX
from greedw_p2p.plan.split_steps import best_split_steps
from greedw_p2p.plan.view import RoundReport, View, ViewDelta, Workload

INT8_MARGIN_PERCENT: Final = 5
"""Margin for int8 against the same rounds in float32. Both estimates have the same error in the
compute time, and both omit the CPU time of the transfers, which favors int8."""


def choose_mode(
    view: View,
    config: Config,
    workload: Workload,
    options: ModeOptions,
    times: Mapping[NodeId, StepTime],
    origin: NodeId | None = None,
) -> ChosenMode:
    """Return the mode that reaches a loss soonest.

    Candidates are compared in the order of how much they change the result, and each must beat the
    best earlier one by a margin.

    Args:
        view: a view with the current links.
        config: the members.
        workload: the rounds of the job without any change.
        options: the permitted changes.
        times: the step time of each participant, including at least one member. An unknown time
            counts as the slowest one.
        origin: the member that submitted the job.
    """
    estimator, started = _start(view, config, workload, options, times, origin)
    config, nodes = estimator.config, sorted(estimator.times)
    candidates = list(estimator.candidates(started))
    best = default = candidates[0]
    for candidate in candidates:
        # ``plan.mode`` has already weighed single-node mode, with its state transfer.
        if candidate.name is ModeName.SOLO:
            continue
        only_quantizes = candidate.name is best.name and not candidate.rank
        margin = INT8_MARGIN_PERCENT if only_quantizes else MARGIN_PERCENT
        if is_faster(candidate.progress_ns, best.progress_ns, margin):
            best = candidate
    cheapest = {c.name: c for c in sorted(candidates, key=lambda c: -c.progress_ns)}
    return ChosenMode(
        best,
        tuple(found for name, found in cheapest.items() if name is not best.name),
        default.progress_ns,
        len(nodes),
        estimator.solo_trainer(started),
        estimator.mean_step_ns if any(times[node].step_us for node in nodes) else 0,
        dispensable=_dispensable(started, config, nodes) if best is default else (),
        worth_excluding=worth_excluding(started, config) if best is default else (),
    )


class FirstRound(NamedTuple):
    """The start of a job without any change to its result.

    Attributes:
        samples: the share of each member that computes.
        shared_ns: the time of a data-parallel round, also if one member trains alone.
        exchange_ns: the part of that time for the all-reduce.
        link_costs: the cost of each participant's link.
    """

    samples: dict[NodeId, int]
    shared_ns: int
    exchange_ns: int
    link_costs: dict[NodeId, int]


def first_round(
    view: View,
    config: Config,
    workload: Workload,
    options: ModeOptions,
    times: Mapping[NodeId, StepTime],
    origin: NodeId | None,
) -> FirstRound:
    """Describe the default mode of ``choose_mode`` for a user."""
    _, started = _start(view, config, workload, options, times, origin)
    network = _participants_network(started)
    everyone = ActiveSet.of(network.nodes, links_of(started), started.workload)
    costs = dict(zip(network.nodes, network.cost, strict=True))
    if started.solo_trainer is not None:
        forced = replace(started.workload, standby_units=0, solo_units=options.batch)
        shared_ns = everyone.planned_ns(started.speeds, forced)
        return FirstRound(
            {started.solo_trainer: options.batch}, shared_ns, everyone.exchange_ns, costs
        )
    active, size = everyone, workload.micro_batch_size
    if started.active_set is not None:
        active = ActiveSet.from_record(started.active_set, links_of(started), started.workload)
    shares = round_shares(active.nodes, started.share_speeds, started.workload, options.batch)
    pairs = zip(active.nodes, shares.micro_batches, strict=True)
    shared_ns = active.planned_ns(started.speeds, started.workload)
    return FirstRound({n: count * size for n, count in pairs}, shared_ns, active.exchange_ns, costs)


def _start(
    view: View,
    config: Config,
    workload: Workload,
    options: ModeOptions,
    times: Mapping[NodeId, StepTime],
    origin: NodeId | None,
) -> tuple["_Estimator", View]:
    """Return the estimator for the members with a time, and the job's first view."""
    nodes = sorted(node for node in config.nodes if node in times)
    if is_quorum(config, nodes):  # the other members still count for the size of a quorum
        absent = sorted(node for node in config.nodes if node not in times)
        workload = replace(workload, excluded_nodes=tuple(absent))
    else:
        config = replace(config, members=tuple(m for m in config.members if m.node in times))
    timed = {node: times[node] for node in nodes if times[node].step_us}
    slowest = max(timed.values(), key=lambda time: time.step_us, default=StepTime(1))
    times = {node: timed.get(node, slowest) for node in nodes}
    if not timed:
        options = replace(options, round_steps_max=0, compressed_bytes=())
    estimator = _Estimator(replace(view, workload=Workload()), config, options, times, origin)
    return estimator, estimator.first_view(workload)


def _dispensable(view: View, config: Config, nodes: Sequence[NodeId]) -> tuple[NodeId, ...]:
    if view.solo_trainer is None:
        return view.standby
    needed = view.solo_trainer, *first_followers(view, config, view.solo_trainer, nodes)
    return tuple(node for node in nodes if node not in needed)


def first_reports(
    times: Mapping[NodeId, StepTime],
    batch: int,
    origin: NodeId | None,
    chosen: ChosenMode | None = None,
    rank: int = 0,
) -> tuple[RoundReport, ...]:
    """Return the known times for ``batch`` samples as the reports of a job's first entry.

    With these reports, the first round already has shares in proportion to speed, or a solo
    trainer. ``chosen`` is the mode that was applied to the job after it was timed, if any.
    Otherwise ``rank`` is the job's matrix rank, which a pending job has got after its timing.
    """
    if chosen is not None:
        times = {node: with_compression(time, chosen.mode.rank) for node, time in times.items()}
    else:
        times = {n: with_compression(t, rank) if t.compression_us else t for n, t in times.items()}
    if chosen is not None and chosen.mode.local_steps:
        batch *= chosen.local_steps
        times = {node: _of_local_round(time, chosen.local_steps) for node, time in times.items()}
    return tuple(
        _report_of(node, time, batch, is_origin=node == origin)
        for node, time in sorted(times.items())
        if time.step_us
    )


def _report_of(node: NodeId, time: StepTime, batch: int, *, is_origin: bool) -> RoundReport:
    apply_us = min(time.apply_us, time.fixed_us, time.step_us - 1)
    return RoundReport(
        node=node,
        units=batch,
        compute_us=time.step_us - apply_us,
        fixed_us=time.fixed_us - apply_us,
        wait_us=0,
        transfer_us=0,
        sent_bytes=0,
        apply_us=apply_us,
        is_origin=is_origin,
        solo_us=time.solo_us,
    )


def _of_local_round(time: StepTime, steps: int) -> StepTime:
    parts_us, limit_us = (time.step_us, time.fixed_us, time.solo_us), TIME_NS_MAX // 1_000
    return StepTime(*(min(steps * us, limit_us) for us in parts_us))


@dataclass(frozen=True, slots=True)
class _Estimator:
    """The candidates for one set of step times."""

    idle: View
    config: Config
    options: ModeOptions
    times: Mapping[NodeId, StepTime]
    origin: NodeId | None

    @property
    def mean_step_ns(self) -> int:
        """The time of a step on a machine with the members' mean throughput."""
        step_ns = [min(1_000 * time.step_us, TIME_NS_MAX) for time in self.times.values()]
        fastest_ns = min(step_ns)
        speedup_permille = sum(1_000 * fastest_ns // ns for ns in step_ns)
        return 1_000 * fastest_ns * len(step_ns) // speedup_permille

    def first_view(
        self, workload: Workload, times: Mapping[NodeId, StepTime] | None = None
    ) -> View:
        """Return the view after the entry that would start a job with this workload."""
        options = self.options
        delta = ViewDelta(reports=first_reports(times or self.times, options.batch, self.origin))
        remaining = RemainingWork(options.steps, options.state_bytes)
        return next_view(self.idle, self.config, delta, workload, remaining)

    def solo_trainer(self, view: View) -> NodeId:
        return view.solo_trainer or min(self.times, key=lambda node: self.times[node].step_us)

    def candidates(self, view: View) -> Iterator[ModeCandidate]:
        """Yield the mode of a job's first view, then the others by their change to the result."""
        options, workload = self.options, view.workload
        solo, parallel = self._exact(view)
        if view.solo_trainer is not None:
            yield from (solo, parallel)
        else:
            yield from (parallel, solo) if workload.solo_units else (parallel,)
        if len(self.times) == 1:
            return
        dense_bytes = options.dense_bytes or workload.nbytes
        # Where the CPU limits the all-reduce, quantization costs more than it saves.
        if is_int8 := options.int8_bytes > 0 and not _participants_network(view).is_cpu_bound:
            sent_bytes = options.int8_bytes * workload.nbytes // dense_bytes
            view = self.first_view(replace(workload, nbytes=sent_bytes))
            yield replace(self._exact(view)[1], is_int8=True)
        if options.compressed_bytes:
            dense = self.first_view(replace(workload, nbytes=dense_bytes))
            yield from self._low_rank(workload, _exchange_ns(dense), is_int8=is_int8)
        # The deltas of local SGD have no zero rows.
        delta_bytes = options.int8_bytes if is_int8 else options.float32_bytes or dense_bytes
        view = replace(view, workload=replace(workload, nbytes=delta_bytes))
        if found := best_split_steps(options, self.times.values(), _exchange_ns(view)):
            yield replace(found, is_int8=is_int8)

    def _low_rank(
        self, workload: Workload, dense_ns: int, *, is_int8: bool
    ) -> Iterator[ModeCandidate]:
        """Yield the highest permitted rank that is not clearly slower than the lowest, if any.

        A timed copy includes noise and a cost per tensor, which compression does not save. A real
        copy in either direction takes less than ``dense_ns``, the all-reduce of the same bytes.
        """
        limit_us = 2 * dense_ns // 1_000
        bounded = {n: replace(t, copy_us=min(t.copy_us, limit_us)) for n, t in self.times.items()}
        options, affordable = self.options, list[ModeCandidate]()
        float32_bytes = options.float32_bytes or options.dense_bytes
        for rank, floats in permitted_matrix_ranks(options):
            nbytes = floats * options.int8_bytes // float32_bytes if is_int8 else floats
            times = {node: with_compression(time, rank) for node, time in bounded.items()}
            found = self._exact(self.first_view(replace(workload, nbytes=nbytes), times))[1]
            if affordable and is_faster(affordable[0].progress_ns, found.progress_ns):
                break
            affordable.append(replace(found, is_int8=is_int8, rank=rank))
        yield from affordable[-1:]

    def _exact(self, view: View) -> tuple[ModeCandidate, ModeCandidate]:
        """Return single-node mode, and data-parallel mode on the view's active set."""
        estimates = estimate_modes(view, self.options.batch)
        assert estimates is not None
        solo_ns, parallel_ns = estimates.solo_ns[self.solo_trainer(view)], estimates.active_ns
        return (
            ModeCandidate(ModeName.SOLO, solo_ns, solo_ns),
            ModeCandidate(ModeName.DATA_PARALLEL, parallel_ns, parallel_ns, _exchange_ns(view)),
        )


def _exchange_ns(view: View) -> int:
    """Return the time of an all-reduce among all of the job's members."""
    network = _participants_network(view)
    if network.nodes != view.members:
        return ActiveSet.of(network.nodes, links_of(view), view.workload).exchange_ns
    return ActiveSet.with_stripes(view.stripes, network, view.workload).exchange_ns


def _participants_network(view: View) -> Network:
    excluded = view.workload.excluded_nodes
    return links_of(view).among(tuple(node for node in view.members if node not in excluded))
