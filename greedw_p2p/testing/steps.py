"""Targeted faults, which are injected at named steps of the protocol.

A randomly timed fault rarely falls between two consecutive steps. A targeted fault waits for the
first occurrence of its step after a given time. It is injected just before the step, just after it,
or during a multicast, when only some of the receivers have been sent the message.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from greedw_p2p.node import effects
from greedw_p2p.testing.cluster import SimCluster, Strikes
from greedw_p2p.testing.faults import NEVER_US, Faults
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire import messages as m

_MESSAGES: Final[dict[type, str]] = {
    m.Prepare: "prepare",
    m.Promise: "promise",
    m.Start: "start",
    m.Accept: "accept",
    m.Ack: "accepted",
    m.Commit: "commit",
    m.Snapshot: "snapshot",
    m.RecoveryPrepare: "rprep",
    m.RecoveryPromise: "rprom",
    m.RecoveryAccept: "racc",
    m.RecoveryAck: "racked",
    m.NewLineage: "rnew",
}
_EFFECTS: Final[dict[type, str]] = {
    effects.Persist: "persisted",
    effects.Committed: "committed",
}
MULTICASTS: Final = frozenset({"prepare", "start", "accept", "commit", "rprep", "racc", "rnew"})
STEPS: Final = (
    "prepare",
    "promise",
    "start",
    "computed",
    "result",
    "accept",
    "persisted",
    "change",
    "accepted",
    "commit",
    "committed",
    "snapshot",
    "installed",
    "admitted",
    "checkpoint",
    "rprep",
    "rprom",
    "racc",
    "racked",
    "rnew",
    "reborn",
)
STEALING_STEPS: Final = ("behind", "asked", "ceded", "taken")
"""Work-stealing steps: a straggler sends its notice, a peer requests units, the straggler grants
them, and the peer receives them."""

ACTIONS: Final = ("crash", "isolate", "deafen", "pause", "crash another", "power")
STRAND: Final = "strand"
"""Action that partitions a group of hosts and then restarts each of them. The group may contain a
majority of a config that only one of its hosts has written, but no majority of the chosen config.
"""

STRANDED_US: Final = 300_000
"""Time from the partition to the crash of a stranded group, and from the crash to its restart."""


@dataclass(frozen=True, slots=True)
class Aim:
    """A planned fault at a protocol step. In a multicast it follows ``cut`` receivers."""

    step: str
    from_us: int
    cut: int
    after: bool
    action: str
    for_us: int
    other: int
    group: tuple[int, ...]

    def __str__(self) -> str:
        """Return a human-readable description."""
        when = f"after {self.cut} receivers of" if self.cut else "after" if self.after else "at"
        whom = {
            "crash another": f" host-{self.other}",
            "power": f" loss of {', '.join(f'host-{number}' for number in self.group)}",
            STRAND: f" with {', '.join(f'host-{number}' for number in self.group)}",
        }.get(self.action, "")
        lasting = "" if self.for_us >= NEVER_US else f" for {self.for_us / 1e6:.3f} s"
        since = f"after {self.from_us / 1e6:.3f} s"
        return f"targeted fault {since}: {self.action}{whom}{lasting} {when} {self.step}"


class AimedFaults(Strikes):
    """Watches the hosts' protocol steps, and injects the targeted faults."""

    def __init__(self, cluster: SimCluster, faults: Faults, aims: tuple[Aim, ...]) -> None:
        self._cluster = cluster
        self._faults = faults
        self._numbers = {host.node_id: number for number, host in enumerate(cluster.hosts)}
        self._waiting: dict[str, list[Aim]] = defaultdict(list)
        for aim in aims:
            self._waiting[aim.step].append(aim)
        self._sent: tuple[m.ControlMessage | None, str, int] = (None, "", 0)
        """The current multicast: its message, its sender and the number of receivers so far."""

        self._admitted: set[object] = set()
        self.struck: list[Aim] = []
        """The faults that have been injected."""

    def heal(self) -> None:
        """Cancel all pending faults."""
        self._waiting.clear()

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Inject faults before an effect is performed; return False if the host crashed."""
        if not self._waiting:
            return True
        if isinstance(effect, effects.Send):
            step = _MESSAGES.get(type(effect.message))
            if step is None:
                return True
            return self._at(host, step, self._receivers_before(host, effect), after=False)
        if isinstance(effect, effects.Stopped):
            return not effect.reborn or self._at(host, "reborn", 0, after=False)
        if _is_change(effect) and not self._at(host, "change", 0, after=False):
            return False
        named = _EFFECTS.get(type(effect))
        return named is None or self._at(host, named, 0, after=False)

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        """Inject faults after an effect was performed."""
        if not self._waiting:
            return
        if isinstance(effect, effects.Send):
            step = _MESSAGES.get(type(effect.message))
        elif isinstance(effect, effects.Stopped):
            step = "reborn" if effect.reborn else None
        else:
            step = _EFFECTS.get(type(effect))
        if step is not None:
            self._at(host, step, 0, after=True)
        if _is_change(effect):
            self._at(host, "change", 0, after=True)
        if isinstance(effect, effects.Committed):
            self._look_for_admission(host, effect)

    def at_step(self, host: SimHost, step: str) -> bool:
        """Inject faults at a step that is not an effect; return False if the host crashed."""
        return not self._waiting or self._at(host, step, 0, after=False)

    def _look_for_admission(self, host: SimHost, effect: effects.Committed) -> None:
        """Trigger the ``admitted`` step on the first host that commits a member's admission."""
        for member in effect.entry.config.ids:
            if member not in self._admitted:
                self._admitted.add(member)
                self._at(host, "admitted", 0, after=False)

    def _receivers_before(self, host: SimHost, effect: effects.Send) -> int:
        """Count a send, and return how many receivers were sent this message object before."""
        message, name, count = self._sent
        same = message is effect.message and name == host.name
        self._sent = (effect.message, host.name, count + 1 if same else 1)
        return count if same else 0

    def _at(self, host: SimHost, step: str, receivers: int, *, after: bool) -> bool:
        aims = self._waiting.get(step)
        if not aims:
            return True
        for aim in aims:
            due = self._cluster.agenda.now_us >= aim.from_us and aim.after == after
            if due and (aim.cut == receivers or after):
                aims.remove(aim)
                return self._strike(host, aim)
        return True

    def _strike(self, host: SimHost, aim: Aim) -> bool:
        number, faults = self._numbers[host.node_id], self._faults
        self.struck.append(aim)
        others = [other for other in faults.everyone() if other != number]
        match aim.action:
            case "crash":
                faults.crash(number, aim.for_us)
            case "crash another":
                faults.crash(aim.other, aim.for_us)
            case "pause":
                faults.pause(number, aim.for_us)
            case "isolate":
                faults.cut_off((number,), aim.for_us, breaks=aim.other % 2 == 1)
            case "strand":
                inside = {number, *aim.group}
                faults.cut_off(inside, aim.for_us, breaks=True)
                faults.crash_later(tuple(sorted(inside)), STRANDED_US)
            case "deafen":
                ways = [(other, number) for other in others]
                faults.block(ways, aim.for_us, breaks=aim.other % 2 == 1)
            case _:
                faults.power_off(aim.group, aim.for_us)
        return host.is_up


def _is_change(effect: effects.Effect) -> bool:
    """Return whether an effect persists a membership change that is not chosen yet."""
    return isinstance(effect, effects.Persist) and effect.durable.accepted is not None
