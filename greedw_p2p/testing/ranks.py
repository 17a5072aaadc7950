"""Simulates a run with ranks: real ``RankNode`` machines with modeled sums and processes.

Messages are lost, repeated and reordered. A sum can finish on some nodes and fail on others, and
before the sum in another lane. Machines freeze, and ranks and daemons die. The checks are:

- Each rank gets each result once, in order, with exactly the inputs of the ranks that are not lost.
- All surviving ranks get the same bits: the results of two generations count as different.
- The run ends. It succeeds unless a death or a faulty script exceeds the user's options.
- All launches have the same number of ranks, and the first one follows the user's names.
- No rank outlives the run.
"""

import hashlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple

from greedw_p2p.cluster.log.history import DeviceLoad
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.node import RankNode
from greedw_p2p.cluster.ranks.participant import Participant
from greedw_p2p.cluster.ranks.records import (
    Dismissal,
    LaunchId,
    Orders,
    RankFailure,
    RankOptions,
    Repair,
    Report,
)
from greedw_p2p.cluster.ranks.silence import SILENCE_MAX_S
from greedw_p2p.cluster.ranks.sums import ALIGNMENT_BYTES, LANES, RankUsage, Sum, SumKind
from greedw_p2p.ids import NO_CONTENT, JobId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.runner import RunOutcome

PROFILE: Final = "ranks"

_RUN: Final = JobId("run")
_SUMS: Final = 20
_S: Final = 1_000_000
_FAULTS_US: Final = 15 * _S
_LIMIT_US: Final = 400 * _S


class _ViolationError(Exception):
    pass


class _Result(NamedTuple):
    generation: int
    inputs: tuple[tuple[int, int], ...]
    """Each contributing rank, with the number of the sum that its input was meant for."""


@dataclass(slots=True)
class _Host:
    id: NodeId
    node: RankNode
    is_down: bool = False
    is_port_closed: bool = False
    frozen_until_us: int = 0
    inputs: dict[int, int] = field(default_factory=dict[int, int])
    """The number of sums that each rank has requested."""

    results: list[_Result] = field(default_factory=list[_Result])
    running: dict[int, fx.BeginSum] = field(default_factory=dict[int, fx.BeginSum])
    finished: dict[int, _Result] = field(default_factory=dict[int, _Result])
    """The running sum and the newest result of each lane."""


_Part = tuple[_Host, fx.BeginSum, _Result]


class _Simulation:
    def __init__(self, seed: int, nodes: int | None) -> None:
        rng = self._rng = random.Random(seed)  # noqa: S311 - reproducible
        ids = [NodeId(f"{rng.getrandbits(128):032x}") for _ in range(nodes or rng.randint(2, 5))]
        self._hosts = {one: _Host(one, _new_node(one, 0)) for one in ids}
        self._origin = self._hosts[ids[0]]
        named = ids[: rng.randint(1, len(ids))] if rng.random() < 0.2 else []
        counts = tuple((one[:4], rng.randint(1, 3)) for one in named)
        ranks = sum(n for _, n in counts) or rng.choice((0, 0, 2, 7))
        self._options = RankOptions(ranks, rng.randrange(2), rng.randrange(3), counts=counts)
        self._world_size = ranks
        self._script_fault = rng.choice(("", "", "", "", "", "", "calls", "has exited"))
        self._faulty_sum = _SUMS - rng.randrange(LANES + 1)
        self._loss = rng.choice((0, 0.05, 0.3))
        self._events: list[tuple[int, int, _Host, Callable[[], None]]] = []
        self._order = count()
        self._parts: dict[tuple[LaunchId, int, int], list[_Part]] = {}
        self._starts: set[tuple[NodeId, LaunchId]] = set()
        self._orders = Orders(1, NO_CONTENT, 0, self._options)
        self._deaths, self._limit_us = 0, _LIMIT_US
        self.now_us = self.sums = self.repairs = 0
        self.trace = hashlib.blake2b(digest_size=16)
        self._origin.node.submit(_RUN, self._orders, ())
        for host in self._hosts.values():
            self._after(TICK_US, host, partial(self._tick, host))
            for fault in (self._freeze, self._kill_rank, self._kill_daemon):
                if rng.random() < 0.2:
                    self._after(_FAULTS_US, host, partial(fault, host))

    def run(self) -> bool:
        """Return whether the run and all its ranks end in time."""
        hosts = self._hosts.values()
        while any(host.node.runs or host.node.participant for host in hosts):
            self.now_us, _, host, action = heappop(self._events)
            if self.now_us > self._limit_us:
                return False
            if self.now_us < host.frozen_until_us:
                heappush(self._events, (host.frozen_until_us, next(self._order), host, action))
                continue
            action()
            while host.node.effects:
                self._perform(host, host.node.effects.pop(0))
        return True

    def _after(self, delay_us_max: int, host: _Host, action: Callable[[], None]) -> None:
        at_us = self.now_us + self._rng.randint(1, delay_us_max)
        heappush(self._events, (at_us, next(self._order), host, action))

    def _later(self, host: _Host, event: Callable[[Participant], None]) -> None:
        """Schedule an event of the current launch's processes."""
        own = host.node.participant
        self._after(
            TICK_US, host, lambda: event(own) if own and own is host.node.participant else None
        )

    def _tick(self, host: _Host) -> None:
        tick: Callable[[], None] = partial(self._tick, host)
        heappush(self._events, (self.now_us + TICK_US, next(self._order), host, tick))
        for other in self._hosts.values():
            if other.is_port_closed:
                host.node.port_closed(other.id)
        members = {one.id: one.id[:4] for one in self._hosts.values() if not one.is_down}
        checks_links = self.now_us // TICK_US % 40 in {20, 21}
        host.node.tick(fx.ClusterFacts(members, _RUN, checks_links=checks_links))

    # -- faults -----------------------------------------------------------------------------------

    def _freeze(self, host: _Host) -> None:
        host.frozen_until_us = self.now_us + self._rng.randint(_S, 30 * _S)

    def _kill_rank(self, host: _Host) -> None:
        if host.inputs and host.node.participant is not None:
            self._deaths += 1 if host is not self._origin else len(self._hosts) * 3
            host.node.participant.failed(RankFailure("killed"), is_out_of_memory=True)

    def _kill_daemon(self, host: _Host) -> None:
        self._deaths += 1
        host.node, host.running, host.inputs = _new_node(host.id, self.now_us), {}, {}
        host.is_down = self._rng.random() < 0.5
        host.is_port_closed = host.is_down and self._rng.random() < 0.9
        if host.is_down and not host.is_port_closed:
            self._limit_us += SILENCE_MAX_S * _S

    # -- effects ----------------------------------------------------------------------------------

    def _perform(self, host: _Host, effect: fx.RankEffect) -> None:
        self.trace.update(f"{self.now_us} {type(effect).__name__}".encode())
        match effect:
            case fx.SendToNode():
                self._send(host, effect)
            case fx.PrepareRanks():
                self._later(host, Participant.prepared)
            case fx.RunBenchmark():
                load = DeviceLoad(busy_us=self._rng.randrange(4))
                self._later(host, partial(Participant.measured, load=load))
            case fx.StartRanks(orders):
                self._check_start(host, orders)
                host.inputs, host.results = dict.fromkeys(orders.ranks_on(host.id), 0), []
                self._continue_ranks(host)
            case fx.BeginSum():
                self._begin(host, effect)
            case fx.Deliver():
                self._deliver(host, effect)
            case fx.AbortSum():
                host.running = {}
            case fx.Release():
                host.running, host.inputs = {}, {}
            case fx.RunEnded():
                self._check_end(effect.failure)
            case fx.Inform():
                pass

    def _send(self, host: _Host, effect: fx.SendToNode) -> None:
        target, message, rng = self._hosts[effect.to], effect.content, self._rng
        assert isinstance(message, Orders | Report | Dismissal), "only ranks send the others"
        if isinstance(message, Orders):
            self._orders = message

        def receive() -> None:
            if not target.is_down:
                target.node.on_message(host.id, effect.launch, message)

        if rng.random() >= self._loss:
            self._after(TICK_US // 5, target, receive)
        if rng.random() < self._loss:
            self._after(3 * _S, target, receive)

    def _continue_ranks(self, host: _Host) -> None:
        for rank in host.inputs:
            self._later(host, partial(self._step, host, rank))

    def _step(self, host: _Host, rank: int, participant: Participant) -> None:
        """Request a rank's next sum. Some requests wait for the earlier results."""
        number, is_idle = host.inputs[rank] + 1, host.inputs[rank] == len(host.results)
        if not is_idle and (number > len(host.results) + LANES or self._rng.random() < 0.2):
            return
        fault = self._script_fault if (rank, number) == (0, self._faulty_sum) else ""
        if number <= _SUMS and fault != "has exited":
            host.inputs[rank] = number
            usage = RankUsage(number, self._rng.randrange(number * _S), 1, self._rng.randrange(4))
            participant.requested(rank, Sum(SumKind.BITS, ALIGNMENT_BYTES, fault), usage)
            self._later(host, partial(self._step, host, rank))
        elif is_idle:
            participant.rank_finished(rank)

    def _begin(self, host: _Host, request: fx.BeginSum) -> None:
        assert host.node.participant is not None, "it has emitted the effect"
        generation, number, subject = request.orders.generation, request.number, request.subject
        parts = self._parts.setdefault((host.node.participant.launch, generation, number), [])
        if number % LANES in host.running or any(other is host for other, _, _ in parts):
            raise _ViolationError(f"sum {number} has begun twice, or in a busy lane")
        # A lane's input is that of the rank's newest request in it.
        inputs = tuple((rank, n - (n - number) % LANES) for rank, n in host.inputs.items())
        is_holder = isinstance(subject, Repair) and subject.holder == host.id
        if is_holder and not 0 <= len(host.results) - number < LANES:
            raise _ViolationError(f"the holder of result {number} no longer has it")
        own = host.results[number - 1] if is_holder else _Result(generation, inputs)
        host.running[number % LANES] = request
        parts.insert(0 if is_holder else len(parts), (host, request, own))
        self.repairs += is_holder
        if self._rng.random() < self._loss / 2:
            self._after(TICK_US, host, partial(self._end_sum, host, request, None))
        if sum(one.subject == subject for _, one, _ in parts) == len(request.orders.nodes):
            inputs = tuple(sorted(pair for _, _, part in parts for pair in part.inputs))
            result = parts[0][2] if isinstance(subject, Repair) else _Result(generation, inputs)
            for other, begun, _ in parts:
                self._after(TICK_US, other, partial(self._end_sum, other, begun, result))

    def _end_sum(self, host: _Host, request: fx.BeginSum, result: _Result | None) -> None:
        lane, participant = request.number % LANES, host.node.participant
        if host.running.get(lane) is request and participant is not None:
            del host.running[lane]
            if result is None:
                participant.sum_failed("reset")
            else:
                host.finished[lane] = result
                participant.sum_finished(request.number, self.now_us, 0)

    # -- checks -----------------------------------------------------------------------------------

    def _check_start(self, host: _Host, orders: Orders) -> None:
        assert host.node.participant is not None, "it has emitted the effect"
        if (start := (host.id, host.node.participant.launch)) in self._starts:
            raise _ViolationError("a node has started its ranks twice in one launch")
        self._starts.add(start)
        self._world_size = self._world_size or len(orders.placement)
        if len(orders.placement) != self._world_size:
            raise _ViolationError(
                f"a launch has {len(orders.placement)} of {self._world_size} ranks"
            )
        named, counts = dict(self._options.counts), Counter(orders.machines)
        if named and not (counts.keys() <= named.keys() if start[1].restarts else counts == named):
            raise _ViolationError(f"the placement {counts} ignores the user's {named}")

    def _deliver(self, host: _Host, effect: fx.Deliver) -> None:
        assert host.node.participant is not None, "it has emitted the effect"
        number, ranks = len(host.results) + 1, range(len(host.node.participant.orders.placement))
        expected = tuple((rank, number) for rank in ranks if rank not in effect.lost)
        result = host.finished.get(number % LANES)
        if result is None or (effect.number, result.inputs) != (number, expected):
            raise _ViolationError(f"sum {number} has the wrong inputs: {result}")
        if effect.lost and not self._options.ranks_min:
            raise _ViolationError(f"sum {number} lacks ranks without the user's permission")
        host.results.append(result)
        self.sums += host is self._origin
        self._continue_ranks(host)

    def _check_end(self, failure: RankFailure | None) -> None:
        options, orders = self._options, self._orders
        if failure is not None:
            tolerated = 2 * len(self._hosts) if options.ranks_min else options.restarts_max
            is_expected = self._script_fault and self._script_fault in failure.text
            is_expected = is_expected or (self._deaths > 0 and "--ranks names" in failure.text)
            if not is_expected and self._deaths <= tolerated:
                raise _ViolationError(f"the run has failed: {failure.text}")
        elif self._script_fault and len(orders.placement) - len(orders.lost) > 1:
            raise _ViolationError("the ranks' different collectives were not reported")
        elif any(self._hosts[node].results != self._origin.results for node in orders.nodes):
            raise _ViolationError("the surviving ranks have got different results")


def _new_node(node: NodeId, now_us: int) -> RankNode:
    rng = random.Random(f"{node} {now_us}")  # noqa: S311 - reproducible
    return RankNode(node, node[:4], rng, has_gpu=False)


def run_ranks(seed: int, nodes: int | None = None) -> RunOutcome:
    """Simulate one seed. Sums count as rounds, and repairs as recoveries."""
    simulation, is_stalled = _Simulation(seed, nodes), False
    try:
        is_stalled = not simulation.run()
        fault = "the run or one of its ranks has not ended" if is_stalled else ""
    except _ViolationError as error:
        fault = str(error)
    return RunOutcome(
        seed,
        PROFILE,
        fault,
        is_stalled,
        progress_required=True,
        rounds=simulation.sums,
        entries=0,
        recoveries=simulation.repairs,
        triggered=(),
        virtual_us=simulation.now_us,
        trace=simulation.trace.hexdigest(),
    )
