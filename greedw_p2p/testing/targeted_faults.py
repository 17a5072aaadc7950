"""Targeted faults, which are injected at named steps of the protocol.

A randomly timed fault rarely falls between two consecutive steps. A targeted fault waits for the
first occurrence of its step after a given time. It is injected just before the step, just after it,
or during a multicast, when only some of the receivers have been sent the message.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.node import effects
from greedw_p2p.testing.cluster import FaultHooks, SimCluster
from greedw_p2p.testing.faults import NEVER_US, FaultInjector
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire import messages as m

_MESSAGE_STEPS: Final[dict[type, str]] = {
    m.Prepare: "prepare",
    m.Promise: "promise",
    m.Start: "start",
    m.Accept: "accept",
    m.Ack: "accepted",
    m.Commit: "commit",
    m.SnapshotOffer: "snapshot",
    m.RecoveryPrepare: "recovery-prepare",
    m.RecoveryPromise: "recovery-promise",
    m.RecoveryAccept: "recovery-accept",
    m.RecoveryAck: "recovery-ack",
    m.NewLineage: "new-lineage",
}
_EFFECT_STEPS: Final[dict[type, str]] = {
    effects.Persist: "persisted",
    effects.Committed: "committed",
}
MULTICASTS: Final = frozenset(
    {"prepare", "start", "accept", "commit", "recovery-prepare", "recovery-accept", "new-lineage"}
)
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
    "recovery-prepare",
    "recovery-promise",
    "recovery-accept",
    "recovery-ack",
    "new-lineage",
    "reincarnation",
)
STEALING_STEPS: Final = ("straggler-notice", "steal-request", "steal-grant", "grant-received")
"""Work-stealing steps: a straggler sends its notice, a peer requests units, the straggler grants
them, and the peer receives them."""

ACTIONS: Final = ("crash", "isolate", "block incoming", "pause", "crash another", "power")
PARTITION_AND_RESTART: Final = "partition and restart"
"""Action that partitions a group of hosts and then restarts each of them. The group may contain a
majority of a config that only one of its hosts has written, but no majority of the chosen config.
"""

RESTART_DELAY_US: Final = 300_000
"""Time from the partition to the crash of the isolated group, and from the crash to its restart."""


@dataclass(frozen=True, slots=True)
class TargetedFault:
    """A planned fault at a protocol step.

    If the step is a multicast, the fault is injected once the message has been sent to
    ``after_receivers`` receivers.
    """

    step: str
    from_us: int
    after_receivers: int
    after: bool
    action: str
    duration_us: int
    other: int
    group: tuple[int, ...]

    def __str__(self) -> str:
        """Return a human-readable description."""
        when = (
            f"after {self.after_receivers} receivers of"
            if self.after_receivers
            else "after"
            if self.after
            else "at"
        )
        targets = {
            "crash another": f" host-{self.other}",
            "power": f" loss of {', '.join(f'host-{number}' for number in self.group)}",
            PARTITION_AND_RESTART: f" with {', '.join(f'host-{number}' for number in self.group)}",
        }.get(self.action, "")
        duration = "" if self.duration_us >= NEVER_US else f" for {self.duration_us / 1e6:.3f} s"
        start_time = f"after {self.from_us / 1e6:.3f} s"
        return f"targeted fault {start_time}: {self.action}{targets}{duration} {when} {self.step}"


class TargetedFaultInjector(FaultHooks):
    """Watches the hosts' protocol steps, and injects the targeted faults."""

    def __init__(
        self, cluster: SimCluster, faults: FaultInjector, targeted: tuple[TargetedFault, ...]
    ) -> None:
        self._cluster = cluster
        self._faults = faults
        self._host_indices = {host.node_id: number for number, host in enumerate(cluster.hosts)}
        self._pending: dict[str, list[TargetedFault]] = defaultdict(list)
        for fault in targeted:
            self._pending[fault.step].append(fault)
        self._current_multicast: tuple[m.ControlMessage | None, str, int] = (None, "", 0)
        """The current multicast: its message, its sender and the number of receivers so far."""

        self._admitted: set[object] = set()
        self.injected: list[TargetedFault] = []
        """The faults that have been injected."""

    def heal(self) -> None:
        """Cancel all pending faults."""
        self._pending.clear()

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Inject faults before an effect is performed; return False if the host crashed."""
        if not self._pending:
            return True
        if isinstance(effect, effects.Send):
            step = _MESSAGE_STEPS.get(type(effect.message))
            if step is None:
                return True
            return self._on_step(host, step, self._receivers_before(host, effect), after=False)
        if isinstance(effect, effects.Stopped):
            return not effect.reincarnates or self._on_step(host, "reincarnation", 0, after=False)
        if _is_membership_change(effect) and not self._on_step(host, "change", 0, after=False):
            return False
        effect_step = _EFFECT_STEPS.get(type(effect))
        return effect_step is None or self._on_step(host, effect_step, 0, after=False)

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        """Inject faults after an effect was performed."""
        if not self._pending:
            return
        if isinstance(effect, effects.Send):
            step = _MESSAGE_STEPS.get(type(effect.message))
        elif isinstance(effect, effects.Stopped):
            step = "reincarnation" if effect.reincarnates else None
        else:
            step = _EFFECT_STEPS.get(type(effect))
        if step is not None:
            self._on_step(host, step, 0, after=True)
        if _is_membership_change(effect):
            self._on_step(host, "change", 0, after=True)
        if isinstance(effect, effects.Committed):
            self._check_admissions(host, effect)

    def at_step(self, host: SimHost, step: str) -> bool:
        """Inject faults at a step that is not an effect; return False if the host crashed."""
        return not self._pending or self._on_step(host, step, 0, after=False)

    def _check_admissions(self, host: SimHost, effect: effects.Committed) -> None:
        """Trigger the ``admitted`` step on the first host that commits a member's admission."""
        for member in effect.entry.config.ids:
            if member not in self._admitted:
                self._admitted.add(member)
                self._on_step(host, "admitted", 0, after=False)

    def _receivers_before(self, host: SimHost, effect: effects.Send) -> int:
        """Count a send, and return the number of earlier receivers of the same message."""
        message, name, count = self._current_multicast
        same = message is effect.message and name == host.name
        self._current_multicast = (effect.message, host.name, count + 1 if same else 1)
        return count if same else 0

    def _on_step(self, host: SimHost, step: str, receivers: int, *, after: bool) -> bool:
        targeted = self._pending.get(step)
        if not targeted:
            return True
        for fault in targeted:
            is_armed = self._cluster.agenda.now_us >= fault.from_us and fault.after == after
            if is_armed and (fault.after_receivers == receivers or after):
                targeted.remove(fault)
                return self._inject(host, fault)
        return True

    def _inject(self, host: SimHost, fault: TargetedFault) -> bool:
        number, faults = self._host_indices[host.node_id], self._faults
        self.injected.append(fault)
        others = [other for other in faults.host_indices() if other != number]
        match fault.action:
            case "crash":
                faults.crash(number, fault.duration_us)
            case "crash another":
                faults.crash(fault.other, fault.duration_us)
            case "pause":
                faults.pause(number, fault.duration_us)
            case "isolate":
                faults.partition(
                    (number,), fault.duration_us, resets_connections=fault.other % 2 == 1
                )
            case "partition and restart":
                inside = {number, *fault.group}
                faults.partition(inside, fault.duration_us, resets_connections=True)
                faults.crash_later(tuple(sorted(inside)), RESTART_DELAY_US)
            case "block incoming":
                directions = [(other, number) for other in others]
                faults.block(directions, fault.duration_us, resets_connections=fault.other % 2 == 1)
            case _:
                faults.power_off(fault.group, fault.duration_us)
        return host.is_up


def _is_membership_change(effect: effects.Effect) -> bool:
    """Return whether an effect persists a membership change that is not chosen yet."""
    return isinstance(effect, effects.Persist) and effect.durable.accepted is not None
