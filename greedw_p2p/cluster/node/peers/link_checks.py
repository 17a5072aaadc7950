"""Link checks: probes on an idle network, the only way to lower an estimate during training.

Rules:

1. A node with a slow flow (``links.slow_flows``) requests a pause in its heartbeats. The leader
   then starts no round, and the coordinator of ranks no sum. Each node reports when it is *quiet*:
   it knows of a request, is in no all-reduce, and has received no bulk data or content for a tick.
2. While all nodes are quiet, the requester with the lowest id probes. A path is slow only if all of
   ``PROBES_MAX`` probes are. If the flow's path is not, the check ends.
3. The sender then probes a few other paths. If all are slow too, its uplink is the bottleneck.
4. Otherwise the receiver has a few other nodes probe it. If all these paths are slow too, the
   bottleneck is the receiver's downlink, and otherwise the flow's own path.
5. A check that cannot proceed is abandoned, so a pause always ends.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import CODE_UNKNOWN, COST_CODE_MAX
from greedw_p2p.links.estimate import LinkEstimator
from greedw_p2p.links.fractional_codes import codes_between
from greedw_p2p.links.probe import PROBES_OF_LAST_SIZE
from greedw_p2p.links.slow_flows import CPU_BOUND_CODES, USUAL_FOR_US, SlowFlows
from greedw_p2p.wire.messages import PathSlow, ProbeRequest

PROBES_MAX: Final = PROBES_OF_LAST_SIZE

SLOWER_CODES: Final = codes_between(1.3)
"""A probe that is this much (1.3 times) slower than the estimate contradicts it."""

QUIET_TIMEOUT_US: Final = 4_000_000
"""Time for which a check waits for the other nodes' transfers to end."""

ANSWER_TIMEOUT_US: Final = 15_000_000
RETRY_AFTER_US: Final = 30_000_000
"""Time without checks after an abandoned one. It doubles until a check succeeds."""

HAND_OVER_US: Final = 2 * TICK_US
"""Time for which a sender keeps the pause, so that the receiver can request its own."""


@dataclass(slots=True)
class _Check:
    """The check of the flow with ``peer``.

    Attributes:
        other_ends: the other end of the path of each remaining probe; the next one is first.
        slow_codes: the measurement of the flow's own path; None until it has proven slow.
        samples: the finished probes of this step, which were all slow.
        asked_us: the start of the probe in flight, if any.
        is_disturbed: whether the probe in flight may have shared the network.
        waited_us: the time for which other nodes' transfers have delayed the check.
    """

    peer: NodeId
    is_outgoing: bool
    other_ends: list[NodeId]
    slow_codes: float | None = None
    samples: list[float] = field(default_factory=list[float])
    asked_us: int | None = None
    is_disturbed: bool = False
    waited_us: int = 0


class LinkChecks:
    """Runs this node's checks, one at a time, and maintains its flags in the context."""

    def __init__(
        self, context: Context, estimator: LinkEstimator, send_probe: Callable[[NodeId], None]
    ) -> None:
        self.slow_flows: Final = SlowFlows(lambda peer: self._expected(peer, is_outgoing=True))
        self._context = context
        self._estimator = estimator
        self._send_probe = send_probe
        self._check: _Check | None = None
        self._slow_senders: dict[NodeId, float] = {}
        """The measurements of slow paths whose senders have found their uplinks fast."""

        self._requesters: set[NodeId] = set()
        self._hand_over: tuple[NodeId, int] | None = None
        self._advanced_us = self._retry_us = self._abandoned = 0

    def on_heartbeat(self, sender: NodeId, heartbeat: Heartbeat) -> None:
        """Record whether a peer requests a pause."""
        if heartbeat.checks_links:
            self._requesters.add(sender)
        else:
            self._requesters.discard(sender)

    def on_path_slow(self, sender: NodeId, message: PathSlow) -> None:
        """Queue the receiver's part of a check."""
        self._slow_senders[sender] = float(message.cost)

    def on_sample(self, peer: NodeId, codes: float, *, is_outgoing: bool) -> None:
        """Record the result of a probe to or from a peer."""
        check = self._check
        if check is None or check.asked_us is None:
            return
        if (check.other_ends[0], check.is_outgoing) != (peer, is_outgoing):
            return
        check.asked_us = None
        if check.is_disturbed:
            return
        # Another path counts as slow only if it is nearer to the flow's path than to its estimate.
        expected = self._expected(peer, is_outgoing=is_outgoing) or 0.0
        is_faster = check.slow_codes is not None and 2 * codes < check.slow_codes + expected
        if is_faster or not self._contradicts(peer, codes, is_outgoing=is_outgoing):
            self._conclude(check, None)
            return
        check.samples.append(codes)
        del check.other_ends[0]
        if not check.other_ends:
            self._conclude(check, min(check.samples))

    def discard(self, peer: NodeId) -> None:
        """Forget a lost peer."""
        self.slow_flows.discard(peer)
        self._slow_senders.pop(peer, None)
        self._requesters.discard(peer)

    def advance(self, *, is_in_round: bool, has_traffic: bool) -> bool:
        """Take the next step; return whether the heartbeat's flags have changed."""
        context = self._context
        elapsed_us, self._advanced_us = context.now_us - self._advanced_us, context.now_us
        before = context.checks_links, context.is_quiet
        requesters = [node for node in sorted(self._requesters) if self._is_reachable(node)]
        if self._check is None:
            self._check = self._next_check()
        if (check := self._check) is not None:
            is_quiet = not is_in_round and not has_traffic and self._are_peers_quiet()
            if not is_quiet and not is_in_round:
                check.waited_us += min(elapsed_us, TICK_US)
            has_turn = all(context.me.node < node for node in requesters)
            self._step(check, may_probe=is_quiet and has_turn)
        if self._hand_over is not None:
            receiver, until_us = self._hand_over
            if receiver in requesters or context.now_us >= until_us:
                self._hand_over = None
        context.checks_links = self._check is not None or self._hand_over is not None
        context.is_paused_for_check = context.checks_links or bool(requesters)
        context.is_quiet = context.is_paused_for_check and not is_in_round and not has_traffic
        return before != (context.checks_links, context.is_quiet)

    def _next_check(self) -> _Check | None:
        if self._context.now_us < self._retry_us:
            self._slow_senders.clear()
            return None
        while self._slow_senders:
            sender, codes = self._slow_senders.popitem()
            if not self._contradicts(sender, codes, is_outgoing=False):
                continue  # the check of another sender has found the cause
            if others := self._alternatives(sender, codes, is_outgoing=False):
                return _Check(sender, is_outgoing=False, other_ends=others, slow_codes=codes)
            self._lower_path(sender, codes)
        if (receiver := self.slow_flows.next_to_check()) is None:
            return None
        return _Check(receiver, is_outgoing=True, other_ends=[receiver] * PROBES_MAX)

    def _step(self, check: _Check, *, may_probe: bool) -> None:
        context, other_end = self._context, check.other_ends[0]
        is_late = check.asked_us is not None and context.now_us > check.asked_us + ANSWER_TIMEOUT_US
        if is_late or check.waited_us > QUIET_TIMEOUT_US or not self._is_reachable(other_end):
            self._check = None
            self._retry_us = context.now_us + (RETRY_AFTER_US << min(self._abandoned, 4))
            self._abandoned += 1
        elif check.asked_us is not None:
            check.is_disturbed |= not may_probe
        elif may_probe:
            check.asked_us, check.is_disturbed = context.now_us, False
            if check.is_outgoing:
                self._send_probe(other_end)
            else:
                self._send(other_end, ProbeRequest())

    def _conclude(self, check: _Check, codes: float | None) -> None:
        """Continue after a step's probes; ``codes`` is their best result if all were slow."""
        peer, slow_codes, self._check = check.peer, check.slow_codes, None
        self._abandoned = 0
        if slow_codes is None and codes is not None:
            # TCP needs longer than a probe to adapt to a slower path, but the flow had the time.
            codes = min(codes, self.slow_flows.codes_of(peer) or codes)
        if slow_codes is not None and codes is not None:
            self._lower_capacity(check, min(codes, slow_codes))
        elif slow_codes is not None and check.is_outgoing:
            self._pass_to_receiver(peer, slow_codes)
        elif slow_codes is not None:
            self._lower_path(peer, slow_codes)
        elif codes is None:
            self.slow_flows.accept(peer, self._context.now_us + USUAL_FOR_US)
            self._log(peer, "the path is as fast as estimated")
        elif others := self._alternatives(peer, codes, is_outgoing=True):
            self._check = _Check(peer, is_outgoing=True, other_ends=others, slow_codes=codes)
        else:
            self._pass_to_receiver(peer, codes)

    def _pass_to_receiver(self, receiver: NodeId, codes: float) -> None:
        now_us = self._context.now_us
        self.slow_flows.defer(receiver, now_us)
        self._hand_over = receiver, now_us + HAND_OVER_US
        self._send(receiver, PathSlow(min(round(codes), COST_CODE_MAX)))

    def _lower_capacity(self, check: _Check, codes: float) -> None:
        if check.is_outgoing:
            self._estimator.up.record_limit(codes, self._context.now_us)
            self.slow_flows.defer(check.peer, self._context.now_us)
        else:
            self._estimator.down.record_limit(codes, self._context.now_us)
        direction = "uplink" if check.is_outgoing else "downlink"
        self._log(check.peer, f"this machine's {direction} has become slower")

    def _lower_path(self, sender: NodeId, codes: float) -> None:
        self._estimator.record_limit(sender, codes)
        self._log(sender, "the path has become slower")

    def _contradicts(self, peer: NodeId, codes: float, *, is_outgoing: bool) -> bool:
        expected = self._expected(peer, is_outgoing=is_outgoing)
        return expected is not None and codes >= max(expected + SLOWER_CODES, CPU_BOUND_CODES)

    def _expected(self, peer: NodeId, *, is_outgoing: bool) -> float | None:
        """Return the estimate of a path, limited by the capacities of its ends."""
        links, me, estimator = self._context.links, self._context.me.node, self._estimator
        theirs = links.get(writer=peer, peer=peer)
        if is_outgoing:
            cell = links.get(writer=peer, peer=me)
            path = None if cell is None else float(cell.cost)
            ends = estimator.up.codes, None if theirs is None else theirs.cost
        else:
            path = estimator.pair_codes(peer)
            ends = estimator.down.codes, None if theirs is None else theirs.sent_cost
        known = [codes for codes in (path, *ends) if codes is not None and codes != CODE_UNKNOWN]
        return max(known, default=None)

    def _alternatives(self, avoided: NodeId, codes: float, *, is_outgoing: bool) -> list[NodeId]:
        """Return the other ends of three paths for which ``codes`` would be slow, or none.

        They are spread over the candidates, because similar paths may share the real bottleneck.
        """
        nodes = (peer.member.node for peer in self._context.peers.all())
        candidates = [
            (self._expected(node, is_outgoing=is_outgoing) or 0.0, node)
            for node in nodes
            if node != avoided
            and self._is_reachable(node)
            and self._contradicts(node, codes, is_outgoing=is_outgoing)
        ]
        ranked = [node for _, node in sorted(candidates)]
        return [ranked[0], ranked[-1], ranked[len(ranked) // 2]] if ranked else []

    def _are_peers_quiet(self) -> bool:
        return all(
            peer.heartbeat.is_quiet
            for peer in self._context.peers.all()
            if peer.reachable and peer.heartbeat is not None
        )

    def _is_reachable(self, node: NodeId) -> bool:
        peer = self._context.peers.find(node)
        return peer is not None and peer.reachable

    def _send(self, node: NodeId, message: PathSlow | ProbeRequest) -> None:
        if (peer := self._context.peers.find(node)) is not None:
            self._context.out.send(peer.member.id, message)

    def _log(self, peer: NodeId, finding: str) -> None:
        name = self._context.name_of(peer)
        self._context.out.log(Severity.INFO, "links checked", peer=name, reason=finding)
