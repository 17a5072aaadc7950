"""Detection and replacement of a diverged replica.

All nodes apply the same bytes to the same state, so all replicas are identical. A replica that
differs has suffered a compute or memory error. Rules:

1. A node never votes for an entry that starts from a state other than its own.
2. It discards its state once such an entry is chosen.
3. It also discards its state if a quorum of the others has another state after the same entry,
   because they can continue without it. It cannot withdraw a vote for an entry that starts from its
   own state. In that case it stays passive until the others have chosen an entry: it neither
   proposes, computes nor promises.
4. If no state has a quorum because members are down, the proposer's state wins. A node that has
   rejected it for ``MISMATCH_TIMEOUT_US``, or ``ROUNDING_TIMEOUT_US``, discards its own.
5. A node that has discarded its state fetches it from a peer with the winning state and rejoins,
   once per job. After a second mismatch the job ends on this node, and the daemon keeps running.
6. A mismatch does not count as a hardware fault if the program has its own optimizer or a member's
   rounding signature is not 0, because such optimizers round differently on different devices.
   The node fetches the state again, however often that happens. It also switches to a unique
   signature, derived from its node id, so that it fetches the reference member's parameters after
   every later round (``parameter_repair.py``).
"""

from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.ids import JobId, MemberId, StateDigest, short
from greedw_p2p.limits import TICK_US

MISMATCH_TIMEOUT_US: Final = 24 * TICK_US
"""Time for which a node rejects the proposer's state if no state has a quorum. Even the least
frequent heartbeats arrive within it."""

ROUNDING_TIMEOUT_US: Final = 4 * TICK_US
"""The same time if rounding can explain the mismatch. Every replica is then valid, so a node need
not wait to learn which state most members have."""

SIGNATURE_DIGITS: Final = 15
"""Number of hexadecimal digits of the node id in a node's unique signature (rule 6), which must be
below 2**63."""


class ReplicaChecker:
    """Compares state digests with peers, and discards this node's state if it has diverged."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        end_job: Callable[[JobId, str], None],
        send_heartbeats: Callable[[], None],
    ) -> None:
        self._context = context
        self._voting = voting
        self._end_job = end_job
        """Callback that ends the job on this node only."""

        self._send_heartbeats = send_heartbeats
        """Callback that sends heartbeats immediately, so that peers learn whether this node can
        compute."""

        self._reported_peers: set[MemberId] = set()
        self._last_discard: tuple[JobId, int, int] | None = None
        """The newest job whose state was discarded, the number of discards, and the round of the
        last one."""

        self._unique_signature_job: JobId | None = None
        """The newest job in which this node uses a unique signature (rule 6)."""

    def record_rounding_signature(self, job: JobId, rounding_signature: int) -> None:
        """Record a loaded job's signature, unless another job runs or rule 6 has replaced it."""
        ledger = self._context.ledger
        running = None if ledger is None else ledger.running_job
        if job == self._unique_signature_job or (running is not None and running.spec.id != job):
            return
        if rounding_signature != self._context.rounding_signature:
            self._context.rounding_signature = rounding_signature
            self._send_heartbeats()  # the peers need the signature before the first round ends

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Log, once per peer, that a replica has another state after the same entry."""
        context, ledger = self._context, self._context.ledger
        if ledger is None or not context.state or ledger.running_job is None:
            return
        differs = heartbeat.state not in (context.state, b"")
        if differs and ledger.entry_id == heartbeat.entry_id and sender not in self._reported_peers:
            self._reported_peers.add(sender)
            context.out.log(
                Severity.DEBUG if self._may_round_differently(ledger) else Severity.ERROR,
                "replicas differ",
                peer=context.name_of(sender.node),
                entry=ledger.index,
                mine=context.state.hex(),
                theirs=heartbeat.state.hex(),
            )

    def tick(self) -> None:
        """Check whether the others have another state and can continue with it."""
        context, ledger, entry = self._context, self._context.ledger, self._voting.open
        had_minority_state, context.has_minority_state = context.has_minority_state, False
        mine = context.state
        if ledger is None or entry is None or not mine or ledger.running_job is None:
            return
        if not context.is_member:
            return
        holders = self._holders(ledger)
        agreed = next(
            (s for s, members in holders.items() if ledger.config.is_quorum(members)), None
        )
        if agreed not in (None, mine):
            accepted = entry.acceptor.accepted
            if accepted is not None and accepted.state == mine:
                context.has_minority_state = True
                if not had_minority_state:
                    self._send_heartbeats()
            else:
                self.discard_state(agreed)
        elif agreed is None and entry.state_refusal is not None:
            is_rounding = self._may_round_differently(ledger)
            timeout_us = ROUNDING_TIMEOUT_US if is_rounding else MISMATCH_TIMEOUT_US
            if entry.should_drop_state(context.now_us, timeout_us):
                self.discard_state(None)

    def health_warnings(self) -> tuple[HealthWarning, ...]:
        """Return a health warning about a discarded state while its job is running."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None else ledger.running_job
        if self._last_discard is None or job is None or job.spec.id != self._last_discard[0]:
            return ()
        name, (_, times, after) = context.my_name, self._last_discard
        if times > 1:
            text = f"job {job.spec.id} has ended on {name}: {_mismatch_reason(after, again=True)}"
            advice = (
                f"the others continue without it. Test the memory and the processor of {name}, "
                "then restart greedwd there"
            )
        else:
            text = (
                f"{name} has discarded its replica of job {job.spec.id}: "
                f"{_mismatch_reason(after, again=False)}"
            )
            advice = (
                f"it fetches the state from another member automatically. {name} has had a "
                "compute or memory error: test its memory when you can"
            )
        return (HealthWarning("replica", text, advice),)

    def discard_state(self, theirs: StateDigest | None) -> None:
        """Discard the diverged state. After a second hardware fault it is not fetched again."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None else ledger.running_job
        assert ledger is not None, "only members compare states"
        assert job is not None, "comparing states requires a running job"
        times = 0
        if self._may_round_differently(ledger):
            self._unique_signature_job = job.spec.id
            context.rounding_signature = int(context.me.node[:SIGNATURE_DIGITS], 16) or 1
        else:
            known = self._last_discard
            times = known[1] + 1 if known is not None and known[0] == job.spec.id else 1
            self._last_discard = job.spec.id, times, job.next_round
        if theirs is not None and self._voting.open is not None:
            self._voting.open.expected_state = theirs
        self._reported_peers.clear()
        context.has_minority_state = False
        other = "the other replicas" if theirs is None else short(theirs)
        context.out.log(
            Severity.ERROR if times else Severity.INFO,
            "replica diverged" if times else "replica rounded differently",
            job=job.spec.id,
            round=job.next_round,
            reason=f"{short(context.state or b'')} at {context.my_name} differs from {other} after"
            f" entry {ledger.index}",
        )
        reason = _mismatch_reason(job.next_round, again=times > 1)
        self._voting.abort_attempt(reason)
        self._voting.drop_state()
        if times > 1 and context.lost_job != job.spec.id:
            self._end_job(job.spec.id, reason)
        self._send_heartbeats()

    def _may_round_differently(self, ledger: Ledger) -> bool:
        """Return whether rounding can explain a mismatch in the running job (rule 6)."""
        context, job = self._context, ledger.running_job
        if job is not None and job.spec.has_optimizer:
            return True
        heartbeats = (peer.heartbeat for peer in context.peers.all() if peer.connected)
        return bool(context.rounding_signature) or any(
            h and h.state and h.rounding_signature for h in heartbeats
        )

    def _holders(self, ledger: Ledger) -> dict[StateDigest, list[MemberId]]:
        """Group this node and its reachable peers by their state after the newest entry."""
        context = self._context
        assert context.state is not None, "comparing states requires a local state"
        holders = {context.state: [context.id]}
        for peer in context.peers.all():
            heartbeat, member = peer.heartbeat, peer.member.id
            if heartbeat is None or heartbeat.entry_id != ledger.entry_id or not heartbeat.state:
                continue
            if context.peers.is_reachable(member):
                holders.setdefault(heartbeat.state, []).append(member)
        return holders


def _mismatch_reason(after: int, *, again: bool) -> str:
    once_more = " again" if again else ""
    return f"after round {after} its state differed{once_more} from the other replicas"
