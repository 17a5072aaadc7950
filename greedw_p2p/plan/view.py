"""The agreed view: the input from which every node plans an entry.

Each node computes the view by applying the committed log entries in order. Applying an entry to the
view is called *folding* it (``plan.fold``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Annotated

import msgspec

from greedw_p2p.description.mode import MicroBatchSize, PlanStyle, Shares
from greedw_p2p.description.passes.costs import PassCosts, ShareWork
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import Counter, EntryIndex, EntryIndexField, NodeId, NodeIdField
from greedw_p2p.limits import ENTRY_LINKS_MAX, MEMBERS_MAX, MESSAGE_ITEMS_MAX
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.record import Record, digest
from greedw_p2p.reduction.parts import FaultText

Percent = Annotated[int, msgspec.Meta(ge=0, le=100)]


Nanoseconds = Annotated[int, msgspec.Meta(ge=-(2**62), lt=2**62)]


class Speed(Record, frozen=True, order=True):
    """A node's smoothed compute speed. Every node derives the same integers from the log.

    Plans use ``unit_ns`` and ``fixed_ns``, which include run-queue wait and are equalized among
    nodes of indistinguishable speed. Both are derived from ``cpu_unit_ns``, ``cpu_fixed_ns`` and
    ``run_queue_us_per_s``, which describe this node alone.

    Attributes:
        unit_ns: the time per sample; at least 1.
        fixed_ns: the overhead per round, including the time to apply the previous result.
        outlier_ns: the time per sample of the newest outlier; 0 if ``outliers`` is 0.
        outliers: the number of consecutive recent reports that were far from the estimate.
        allowed_percent: the CPU limit, in percent of the node's speed; 0 means paused.
        is_new: whether the estimate is based on a single report.
        cpu_unit_ns: the time per sample without run-queue wait.
        cpu_fixed_ns: the overhead per round without run-queue wait.
        cpu_time_us: the measured CPU time on which ``cpu_unit_ns`` and ``cpu_fixed_ns`` are based.
        run_queue_us_per_s: the run-queue wait in microseconds per second of CPU time.
        best_cpu_unit_ns: the best ``cpu_unit_ns`` that the node can sustain as the solo trainer; 0
            before its first segment.
        solo_ns: the time of a round in single-node mode, from the node's newest segment or else
            from the job's loading; 0 if there is neither. Unlike the other times, it has none of
            the costs of data-parallel rounds.
        is_origin: whether the job was submitted on this node.
        last_ns: the time per sample of the newest report.
        jitter_per_mille: the mean relative difference between consecutive reports.
        recent: the fixed time and the time per sample of the newest few rounds, unsmoothed and with
            their run-queue wait.
        apply_ns: the part of ``cpu_fixed_ns`` that applies a result, which a participant without a
            share needs too; 0 if it is unknown.
        costs: the node's newest costs per pass.
    """

    node: NodeIdField
    unit_ns: Counter
    fixed_ns: Counter
    outlier_ns: Counter
    outliers: Counter
    allowed_percent: Percent = 100
    is_new: bool = False
    cpu_unit_ns: Counter = 0
    cpu_fixed_ns: Counter = 0
    cpu_time_us: Counter = 0
    run_queue_us_per_s: Counter = 0
    best_cpu_unit_ns: Counter = 0
    solo_ns: Counter = 0
    is_origin: bool = False
    last_ns: Counter = 0
    jitter_per_mille: Counter = 0
    recent: Annotated[tuple[tuple[Counter, Counter], ...], msgspec.Meta(max_length=16)] = ()
    apply_ns: Counter = 0
    costs: PassCosts = PassCosts()

    @property
    def has_trained_solo(self) -> bool:
        """Whether the node has trained a solo segment of this job."""
        return self.best_cpu_unit_ns > 0

    @property
    def is_from_segment(self) -> bool:
        """Whether the times are those of a solo segment."""
        return self.is_new and self.has_trained_solo and not self.recent

    def idle_solo_ns(self, units: int) -> int:
        """Return the time of a round of this size in single-node mode, without run-queue wait."""
        extrapolated_ns = self.cpu_fixed_ns + units * self.cpu_unit_ns
        return min(extrapolated_ns, self.solo_ns or extrapolated_ns)


class RoundReport(Record, frozen=True, order=True):
    """A node's measurements of its latest round.

    Reports are sent up the reduce tree with the partial sums, and the leader includes them in the
    round's entry. For a solo segment, units and times are means per round.

    Attributes:
        units: the work units computed; 0 if nothing was trained, because an evaluation's duration
            does not predict a round's duration.
        compute_us: the time to compute the units.
        fixed_us: the part of ``compute_us`` that does not depend on the units, as calibrated when
            the job was loaded.
        wait_us: the idle time spent waiting for other nodes in the previous attempt; 0 if there was
            no previous attempt.
        transfer_us: the time from the end of this node's computation to the last byte of the
            result, in the previous attempt.
        sent_bytes: the bytes sent on bulk connections in the previous attempt.
        round_us: the time from the start of the newest training round to its commit; 0 if the node
            did not take part. If the job permits single-node mode, it includes the usual gap
            between two rounds.
        correct: the number of correct predictions among the computed samples.
        is_finite: whether the node's loss and gradients were finite.
        allowed_percent: the CPU limit from now on, in percent of the node's speed.
        apply_us: the most recent time needed to apply the previous round's result before computing.
        run_queue_us: the part of ``compute_us`` in which the worker waited for a CPU core;
            ``fixed_us`` and ``apply_us`` exclude such waits.
        solo_rounds: the number of rounds in a solo segment, else 0.
        reserved: unused; it keeps its position because stored entries contain it.
        is_origin: in a job's first reports, whether the job was submitted on this node.
        fault: the cause of the node's skipped samples or non-finite loss. Only the leader reads it;
            entries omit it.
        solo_us: in a report of the timing at loading, the node's ``StepTime.solo_us``.
        work: the work of the units, by which the times are converted to those of typical samples.
    """

    node: NodeIdField
    units: Counter
    compute_us: Counter
    fixed_us: Counter
    wait_us: Counter
    transfer_us: Counter
    sent_bytes: Counter
    round_us: Counter = 0
    correct: Counter = 0
    is_finite: bool = True
    allowed_percent: Percent = 100
    apply_us: Counter = 0
    run_queue_us: Counter = 0
    solo_rounds: Counter = 0
    reserved: Counter = 0
    is_origin: bool = False
    fault: FaultText = ""
    solo_us: Counter = 0
    diagnosis: Diagnosis = NO_DIAGNOSIS
    work: ShareWork = ShareWork()

    @property
    def busy_us(self) -> int:
        """The time that the node spent computing and applying a result in the round."""
        return self.compute_us + self.apply_us


class Edge(Record, frozen=True, order=True):
    """A node of a tree and its parent; the root is its own parent."""

    node: NodeIdField
    parent: NodeIdField


Position = Annotated[int, msgspec.Meta(ge=0, lt=MESSAGE_ITEMS_MAX)]
"""A node's index in the sorted nodes of a view or a plan."""


class Tree(Record, frozen=True):
    """A rooted spanning tree, stored as the parent of each position; the root is its own parent.

    Positions index the nodes of the tree's view or plan. Methods that return node ids take those
    nodes as an argument.
    """

    parents: tuple[Position, ...]

    def root_of(self, nodes: Sequence[NodeId]) -> NodeId:
        """Return the root."""
        return next(
            nodes[position] for position, parent in enumerate(self.parents) if position == parent
        )

    def edges_of(self, nodes: Sequence[NodeId]) -> tuple[Edge, ...]:
        """Return an edge for each node, sorted by node."""
        pairs = zip(nodes, self.parents, strict=True)
        return tuple(Edge(node, nodes[parent]) for node, parent in pairs)

    def parent_of(self, nodes: Sequence[NodeId], node: NodeId) -> NodeId | None:
        """Return the parent of ``node``, None for the root."""
        position = nodes.index(node)
        parent = self.parents[position]
        return None if parent == position else nodes[parent]

    def children_of(self, nodes: Sequence[NodeId], node: NodeId) -> tuple[NodeId, ...]:
        """Return the children in the order in which their partial sums are added."""
        node_position = nodes.index(node)
        pairs = enumerate(self.parents)
        return tuple(
            nodes[position] for position, parent in pairs if parent == node_position != position
        )


class Stripe(Record, frozen=True):
    """A slice of every bucket, and the trees along which it is all-reduced.

    Its fraction of each bucket is ``weight`` divided by the total weight of all stripes. ``up`` is
    the reduce tree and ``down`` the broadcast tree, with the same root. On symmetric links they are
    the same tree.
    """

    weight: Annotated[int, msgspec.Meta(ge=1, lt=2**32)]
    up: Tree
    down: Tree


class Signature(Record, frozen=True):
    """A hash of the optimizer's rounding behavior on one node (``Replica.rounding_signature``)."""

    node: NodeIdField
    value: Counter


class RoundingSignatures(Record, frozen=True):
    """The members' signatures, sorted by node, and the size of the job's float32 parameters."""

    parameter_bytes: Counter = 0
    signatures: Annotated[tuple[Signature, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()

    def by_node(self) -> dict[NodeId, int]:
        """Return each node's signature."""
        return {signature.node: signature.value for signature in self.signatures}


class Workload(Record, frozen=True):
    """The properties of the running job's rounds that plans depend on.

    Attributes:
        nbytes: the size of the reduced vector as sent; 0 if no job is running.
        style: the job's plan style.
        micro_batch_size: the micro-batch size in samples.
        max_share_percent: the largest share of a round that one node may compute.
        shares: the policy for allocating shares.
        solo_units: the samples per round if the job permits single-node mode, else 0.
        standby_units: the samples per round if the job permits standby members, else 0.
        rounding_signatures: the members' signatures if they differ, so that rounds need a parameter
            broadcast. Only this field changes during a job.
        is_fallen_back: reserved. A stored value is ignored.
        repair_interval: the mean number of rounds per parameter broadcast.
        overlap_units: the most samples in the backward pass during which buckets are sent; 0 if the
            planner expects no overlap.
        excluded_nodes: the nodes that the job leaves out.
    """

    nbytes: Counter = 0
    style: PlanStyle = PlanStyle.AUTO
    micro_batch_size: MicroBatchSize = 1
    max_share_percent: Percent = 100
    shares: Shares = Shares.ADAPTIVE
    solo_units: Counter = 0
    standby_units: Counter = 0
    rounding_signatures: RoundingSignatures | None = None
    is_fallen_back: bool = False
    repair_interval: Annotated[int, msgspec.Meta(ge=1, lt=2**32)] = 1
    overlap_units: Counter = 0
    excluded_nodes: tuple[NodeIdField, ...] = ()

    @property
    def units(self) -> int:
        """The samples per round if greedw chooses the execution mode, else 0."""
        return self.solo_units or self.standby_units

    @property
    def min_share(self) -> int:
        """The fewest micro-batches per participant; 1 if the user demands all machines."""
        return 0 if self.standby_units else 1

    def is_same_job(self, other: "Workload") -> bool:
        """Return whether two workloads differ at most in the fields that change during a job."""
        same = msgspec.structs.replace(
            self,
            rounding_signatures=other.rounding_signatures,
            # A stored view of an earlier release may have other values in these two fields.
            is_fallen_back=other.is_fallen_back,
            overlap_units=other.overlap_units,
        )
        return same == other


class ViewDelta(Record, frozen=True):
    """An entry's additions to the view: newer link measurements, round reports and signatures.

    ``rounding_signatures`` replaces the view's signatures; None keeps them. ``timings`` were
    measured outside the rounds (``node.scheduling.timings``).
    """

    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=ENTRY_LINKS_MAX)] = ()
    reports: Annotated[tuple[RoundReport, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)] = ()
    rounding_signatures: RoundingSignatures | None = None
    timings: Annotated[tuple[RoundReport, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()


class ActiveMembers(Record, frozen=True):
    """The active set as recorded in a view: its sorted members and their stripes."""

    nodes: tuple[NodeIdField, ...]
    stripes: tuple[Stripe, ...]

    @property
    def root(self) -> NodeId:
        """The root of the first stripe's trees."""
        return self.stripes[0].up.root_of(self.nodes)


class MeasuredSteps(Record, frozen=True):
    """The measurements from which a job's execution mode follows (``plan.measured_steps``).

    Attributes:
        entries: the number of measured rounds or segments since the last change of the mode.
        rounds_ns: the durations of the newest data-parallel rounds.
        transfer_ns: the part of the last such round that the links predicted.
        solo_ns: the time of the solo segments since that round.
        retries: the number of returns to rounds that had been measured before.
        best_computing_ns: reserved. A stored value is ignored.
    """

    entries: Counter = 0
    rounds_ns: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=64)] = ()
    transfer_ns: Counter = 0
    solo_ns: Counter = 0
    retries: Counter = 0
    best_computing_ns: Counter = 0


class View(Record, frozen=True, dict=True):
    """The input of the plan of ``entry``: members, link costs, speeds and current decisions.

    Members, links and speeds are sorted by node id, so that equal views have equal digests.
    ``share_speeds`` and ``stripes`` use hysteresis, so that measurement noise does not change the
    plan.

    Attributes:
        link_updated_at: for each of ``links``, in the same order, the index of the entry that last
            changed its costs. It shows which measurements of a shared link are out of date.
        speeds: the newest estimates, for the nodes that have trained or were timed.
        share_speeds: the speeds from which the active set and the shares are computed; the current
            or earlier values of ``speeds``.
        next_share_speeds: reserved. A stored value is ignored.
        stripes: the stripes among all members, selected for ``workload``. The first stripe is
            rooted at the preferred leader for a round of all members.
        solo_trainer: the solo trainer, which is also the next leader; None in data-parallel mode.
        prediction_error_ns: the measured minus the predicted time of data-parallel rounds; None
            until they are measured, and in single-node mode.
        active_set: the active set; None if it consists of all members.
        sustained_percent: the round time of the job's first solo segment in percent of its
            prediction; 0 before that segment.
        switch_progress_percent: reserved. A stored value is ignored.
        lost_ns: the time that the current mode has lost against the best other one, net of the
            gains of data-parallel rounds; negative if those are larger.
        steps: the measured steps; None unless greedw chooses the job's mode.
    """

    entry: EntryIndexField
    members: tuple[NodeIdField, ...]
    links: tuple[LinkCell, ...]
    link_updated_at: tuple[EntryIndexField, ...]
    speeds: tuple[Speed, ...]
    share_speeds: tuple[Speed, ...]
    next_share_speeds: tuple[Speed, ...]
    workload: Workload
    stripes: tuple[Stripe, ...]
    solo_trainer: NodeIdField | None = None
    prediction_error_ns: Nanoseconds | None = None
    active_set: ActiveMembers | None = None
    sustained_percent: Counter = 0
    switch_progress_percent: Counter = 0
    lost_ns: Nanoseconds = 0
    steps: MeasuredSteps | None = None

    def __post_init__(self) -> None:
        if list(self.members) != sorted(set(self.members)):
            raise ValueError("the members of a view are not sorted, or one is listed twice")
        if len(self.link_updated_at) != len(self.links):
            raise ValueError("a view's links and their entry indices differ in length")

    @property
    def root(self) -> NodeId:
        """The root of the first stripe's trees."""
        return self.tree.root_of(self.members)

    @property
    def standby(self) -> tuple[NodeId, ...]:
        """The standby members: the job's members outside the active set in data-parallel mode."""
        if self.active_set is None or self.solo_trainer is not None:
            return ()
        others = self.active_set.nodes + self.workload.excluded_nodes
        return tuple(node for node in self.members if node not in others)

    @property
    def active_nodes(self) -> tuple[NodeId, ...]:
        """The members that take part in data-parallel rounds."""
        nodes = self.members if self.active_set is None else self.active_set.nodes
        return tuple(node for node in nodes if node not in self.workload.excluded_nodes)

    def is_after(self, index: EntryIndex, nodes: Iterable[NodeId]) -> bool:
        """Return whether this is the view after entry ``index``, with these members."""
        return self.entry == index + 1 and self.members == tuple(sorted(nodes))

    @cached_property
    def link_of(self) -> dict[tuple[NodeId, NodeId], LinkCell]:
        """The links by writer and peer."""
        return {(cell.writer, cell.peer): cell for cell in self.links}

    def written_by(self, writer: NodeId) -> tuple[LinkCell, ...]:
        """Return the link cells that one node measured."""
        links, key = self.links, attrgetter("writer")
        return links[bisect_left(links, writer, key=key) : bisect_right(links, writer, key=key)]

    def digest(self) -> bytes:
        """Return the digest that every data stream of an attempt must carry."""
        return self._digest

    @property
    def tree(self) -> Tree:
        """The reduce tree of the first stripe."""
        return self.stripes[0].up

    @cached_property
    def derived(self) -> dict[str, object]:
        """A cache of values derived from the view, by name. It is not part of the record."""
        return {}

    @cached_property
    def _digest(self) -> bytes:
        return digest(self)
