"""Records how a job's plan, leader, shares and mode change, and which members fetch the state."""

from collections import Counter
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.view import View
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.host import SimHost

WARM_UP_ROUNDS: Final = 20

SWING_PERCENT: Final = 25
"""A share swings if it differs by more than this, and by more than one sample, from its value at
the end of the warm-up."""


class ChangeKind(StrEnum):
    """The events that the rules of a steady run limit."""

    STATE_FETCH = "state fetches"
    PLAN = "changes of the plan"
    LEADER = "changes of the leader"
    MODE = "changes of the mode"
    STANDBY = "changes of the standby members"
    SHARES = "swings of the shares"


_EXCUSABLE: Final = frozenset({ChangeKind.PLAN, ChangeKind.LEADER, ChangeKind.SHARES})


@dataclass(frozen=True, slots=True)
class ObservedChange:
    """An event after ``round`` committed rounds. The warm-up and a hiccup are not counted."""

    kind: ChangeKind
    round: int
    at_us: int
    detail: str
    is_counted: bool


class ChangeLog(FaultHooks):
    """Observes a cluster's effects. Unlike the oracle, it reads the nodes' views."""

    def __init__(self, cluster: SimCluster) -> None:
        self.changes: list[ObservedChange] = []
        self.shares: dict[int, tuple[int, ...]] = {}
        """The samples of each host, by the number of each data-parallel round."""

        self.committed_us: dict[int, int] = {}
        """The time at which each number of rounds was first committed."""

        self.state_fetches: Counter[str] = Counter()
        """The number of states that each host has fetched in data-parallel mode."""

        self.rounds = 0
        """The number of committed rounds."""

        self.entry: Entry | None = None
        self.view: View | None = None
        self.is_in_hiccup = False
        self._cluster = cluster
        self._usual_shares: tuple[int, ...] = ()
        self._is_swung = False

    def counts(self) -> Counter[ChangeKind]:
        """Return the number of counted changes of each kind."""
        return Counter(change.kind for change in self.changes if change.is_counted)

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        """Record the changes that an effect shows."""
        if not isinstance(effect, effects.Committed | effects.InstallState):
            return
        if host.node is None or host.node.ledger is None:
            return
        view = host.node.ledger.view
        if isinstance(effect, effects.InstallState):
            self.state_fetches[host.name] += view.solo_trainer is None
            is_expected = view.solo_trainer is not None or host.node_id in view.standby
            if not (is_expected or effect.is_last or effect.holder == host.node_id):
                self._record(
                    ChangeKind.STATE_FETCH, f"{host.name} from {self._names(effect.holder)}"
                )
        elif self.entry is None or effect.index > self.entry.index:
            self._on_entry(effect.entry, view)

    def _on_entry(self, entry: Entry, view: View) -> None:
        if self.entry is not None and self.view is not None and self.entry.job is not None:
            self._compare_views(self.view, view)
            is_parallel = self.view.solo_trainer is None and view.solo_trainer is None
            if is_parallel and entry.leader != self.entry.leader:
                self._record(ChangeKind.LEADER, f"to {self._names(entry.leader)}")
        if entry.kind is EntryKind.ROUND:
            self._record_shares(entry)
        self.entry, self.view = entry, view
        if entry.job is not None:
            self.rounds = entry.job.next_round
            self.committed_us.setdefault(self.rounds, self._cluster.agenda.now_us)

    def _compare_views(self, before: View, view: View) -> None:
        trainer = view.solo_trainer
        if (before.solo_trainer is None) != (trainer is None):
            mode = "data-parallel" if trainer is None else f"single-node on {self._names(trainer)}"
            self._record(ChangeKind.MODE, f"to {mode}")
        elif trainer is None:
            if before.standby != view.standby:
                self._record(ChangeKind.STANDBY, f"to {self._names(*view.standby) or 'none'}")
            stripes = (view.active_set or view).stripes
            if (before.active_set or before).stripes != stripes:
                self._record(ChangeKind.PLAN, f"to {[stripe.up.parents for stripe in stripes]}")

    def _record_shares(self, entry: Entry) -> None:
        shares = self.shares[self.rounds] = tuple(
            sum(part.units for part in entry.contributions if part.member.node == host.node_id)
            for host in self._cluster.hosts
        )
        if self.rounds < WARM_UP_ROUNDS or self.is_in_hiccup:
            return
        self._usual_shares = self._usual_shares or shares
        is_swung = any(
            abs(share - usual) > max(1, usual * SWING_PERCENT / 100)
            for share, usual in zip(shares, self._usual_shares, strict=True)
        )
        if is_swung and not self._is_swung:
            self._record(ChangeKind.SHARES, f"from {self._usual_shares} to {shares}")
        self._is_swung = is_swung

    def _record(self, kind: ChangeKind, detail: str) -> None:
        is_counted = self.rounds >= WARM_UP_ROUNDS and not (
            self.is_in_hiccup and kind in _EXCUSABLE
        )
        now_us = self._cluster.agenda.now_us
        self.changes.append(ObservedChange(kind, self.rounds, now_us, detail, is_counted))

    def _names(self, *nodes: NodeId) -> str:
        return ", ".join(host.name for host in self._cluster.hosts if host.node_id in nodes)
