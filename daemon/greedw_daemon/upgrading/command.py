"""``greedw upgrade``: what each machine has installed, and whether all may restart together."""

import asyncio
from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.upgrading.upgrader import Trial, Upgrader
from greedw_p2p.config import Config, Member
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.core import Node

_PACE_S: Final = 0.5


class Readiness(StrEnum):
    """How far a machine is on the way to what is installed here."""

    READY = "ready"
    """It is installed there too, and starts."""

    OTHER = "other"
    """Another build is installed there: mostly the old one."""

    BROKEN = "broken"
    """It is installed there, and does not start."""

    SILENT = "silent"
    """It is not connected, or does not answer."""


class MemberBuild(msgspec.Struct, frozen=True):
    """One member, as the command shows it."""

    node: NodeId
    name: str
    readiness: Readiness
    running: str
    installed: str
    failure: str


class Prospect(msgspec.Struct, frozen=True):
    """What is to be run, and how far each member is."""

    target: str
    machines: tuple[MemberBuild, ...]

    @property
    def is_news(self) -> bool:
        """Tell whether anybody who answers runs something else."""
        return any(machine.running not in {"", self.target} for machine in self.machines)

    def of(self, readiness: Readiness) -> list[MemberBuild]:
        """Return the machines that are so far."""
        return [machine for machine in self.machines if machine.readiness is readiness]


def look_ahead(
    config: Config, own: NodeId, trials: Mapping[NodeId, Trial | None], names: Mapping[NodeId, str]
) -> Prospect:
    """Compare what the members have installed with what this machine has."""
    here = trials[own]
    assert here is not None, "this machine answers itself"
    machines: list[MemberBuild] = []
    for node in config.nodes:
        trial = trials.get(node)
        if trial is None:
            machines.append(MemberBuild(node, names[node], Readiness.SILENT, "", "", ""))
            continue
        readiness = Readiness.READY
        if trial.installed != here.installed:
            readiness = Readiness.OTHER
        elif trial.failure:
            readiness = Readiness.BROKEN
        machines.append(
            MemberBuild(node, names[node], readiness, trial.running, trial.installed, trial.failure)
        )
    return Prospect(here.installed, tuple(machines))


def check_trials(prospect: Prospect, *, leave_out: bool) -> None:
    """Require that the installed version starts on every machine that is not left out.

    A damaged installation has another digest, so it counts as another build that fails.

    Raises:
        DaemonError: it does not start somewhere.
    """
    failed = [machine for machine in prospect.machines if machine.failure]
    broken = prospect.of(Readiness.BROKEN) if leave_out else failed
    if broken:
        names: dict[str, list[str]] = {}
        for machine in broken:
            names.setdefault(machine.failure, []).append(machine.name)
        causes = "\n".join(f"{', '.join(names[failure])}: {failure}" for failure in names)
        raise DaemonError(
            f"the installed greedw does not start everywhere, so nothing was restarted.\n{causes}",
            hint="install it anew there, or the old version everywhere; the running daemons go on",
            exit_code=Exit.INCOMPATIBLE,
        )


def check(prospect: Prospect, config: Config, *, leave_out: bool) -> None:
    """Refuse an upgrade that would lose the quorum, or leave a machine out unasked.

    Raises:
        DaemonError: a machine is not ready, and which one, and what to do there.
    """
    check_trials(prospect, leave_out=leave_out)
    others = prospect.of(Readiness.OTHER)
    if others and not leave_out:
        told = ", ".join(f"{machine.name} has {machine.installed}" for machine in others)
        raise DaemonError(
            f"greedw {prospect.target} is installed here, but not everywhere: {told}",
            hint="install it there too; or go on without those machines, which wait until they are "
            "upgraded: greedw upgrade --leave-out",
            exit_code=Exit.INCOMPATIBLE,
        )
    ready = {machine.node for machine in prospect.of(Readiness.READY)}
    if not config.is_quorum(member.id for member in config.members if member.node in ready):
        named = ", ".join(m.name for m in prospect.machines if m.node not in ready)
        raise DaemonError(
            f"those that are ready could not go on without the others: {named}",
            hint="greedw needs more than half of the members: upgrade more machines first, and see "
            "that they are up (greedw status)",
            exit_code=Exit.INCOMPATIBLE,
        )


class ClusterUpgrade:
    """Has all members of this node's cluster restart after the same entry, as installed."""

    def __init__(
        self,
        node: Node,
        me: Member,
        upgrader: Upgrader,
        *,
        peers: Callable[[], tuple[Member, ...]],
        name_of: Callable[[NodeId], str],
    ) -> None:
        """``peers`` returns who is connected."""
        self._node = node
        self._me = me
        self._upgrader = upgrader
        self._peers = peers
        self._name_of = name_of

    async def look(self) -> Prospect:
        """Have every member try what is installed there; that may take minutes.

        Raises:
            DaemonError: this node is no member.
        """
        here, others = await asyncio.gather(
            self._upgrader.own(), self._upgrader.look(self._peers())
        )
        config = self._ledger().config
        names = {node: self._name_of(node) for node in config.nodes}
        return look_ahead(config, self._me.node, {**others, self._me.node: here}, names)

    async def restart(self, prospect: Prospect, *, leave_out: bool) -> EntryIndex:
        """Have those who are ready restart, and return after which entry.

        Raises:
            DaemonError: somebody is not ready; nobody restarts.
        """
        config = self._ledger().config
        if not leave_out:
            self._check_that_all_were_asked(prospect)
        check(prospect, config, leave_out=leave_out)
        ahead = await self._entries_ahead()
        after = EntryIndex(self._ledger().index + ahead)
        ready = {machine.node for machine in prospect.of(Readiness.READY)} - {self._me.node}
        members = [member.id for member in config.members if member.node in ready]
        self._upgrader.restart_all(members, after)
        return after

    def _check_that_all_were_asked(self, prospect: Prospect) -> None:
        """Leave nobody behind who is up, but cannot connect with this very machine."""
        members = self._node.status(monotonic_us()).members
        up = {member.id for member in members if member.state == "alive"}
        named = ", ".join(m.name for m in prospect.of(Readiness.SILENT) if m.node in up)
        if named:
            raise DaemonError(
                f"{named}: up, but this machine got no answer from there, so nothing was restarted",
                hint="run greedw upgrade on a machine that all others can dial; or go on without "
                "those: greedw upgrade --leave-out",
                exit_code=Exit.INCOMPATIBLE,
            )

    async def _entries_ahead(self) -> int:
        """Return in how many entries the word will be everywhere: as many as a second has.

        With slow rounds that is the one in progress; without a job none has to be waited for.
        """
        ledger = self._ledger()
        if ledger.running_job is None:
            return 0
        before = ledger.index
        await asyncio.sleep(_PACE_S)
        return 1 + int((self._ledger().index - before) / _PACE_S)

    def _ledger(self) -> Ledger:
        ledger = self._node.ledger
        if ledger is None or self._me.id not in ledger.config:
            raise DaemonError(
                "this node is no member of its cluster now, so it cannot speak for the others",
                hint="restart greedwd here alone, or run the command on a member (greedw status)",
                exit_code=Exit.INCOMPATIBLE,
            )
        return ledger
