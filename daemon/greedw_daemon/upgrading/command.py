"""``greedw upgrade``: check each machine's installed build and coordinate the restart."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.upgrading.readiness import MemberBuild, Readiness, UpgradeStatus, check_trials
from greedw_daemon.upgrading.upgrader import Trial, Upgrader
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.config import Config, Member
from greedw_p2p.description.kinds import RESERVATION
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import EntryIndex, NodeId

_RATE_SAMPLE_S: Final = 0.5


def compare_builds(
    config: Config, own: NodeId, trials: Mapping[NodeId, Trial | None], names: Mapping[NodeId, str]
) -> UpgradeStatus:
    """Compare each member's installed build with the one on this machine."""
    local_trial = trials[own]
    assert local_trial is not None, "the local trial always has a result"
    machines: list[MemberBuild] = []
    for node in config.nodes:
        trial = trials.get(node)
        if trial is None:
            machines.append(MemberBuild(node, names[node], Readiness.SILENT, "", "", ""))
            continue
        readiness = Readiness.READY
        if trial.installed != local_trial.installed:
            readiness = Readiness.OTHER
        elif trial.failure:
            readiness = Readiness.BROKEN
        machines.append(
            MemberBuild(node, names[node], readiness, trial.running, trial.installed, trial.failure)
        )
    return UpgradeStatus(local_trial.installed, tuple(machines))


def check_readiness(status: UpgradeStatus, config: Config, *, leave_out: bool) -> None:
    """Refuse an upgrade that would lose the quorum, or omit a machine without ``leave_out``.

    Raises:
        DaemonError: a machine is not ready; the error names it and says what to do.
    """
    check_trials(status, leave_out=leave_out)
    others = status.with_readiness(Readiness.OTHER)
    if others and not leave_out:
        details = ", ".join(f"{machine.name} has {machine.installed}" for machine in others)
        raise DaemonError(
            f"greedw {status.target} is installed here, but not everywhere: {details}",
            hint=(
                "install it there too, or continue without those machines, which then wait until "
                "they are upgraded: greedw upgrade --leave-out"
            ),
            exit_code=Exit.INCOMPATIBLE,
        )
    ready = {machine.node for machine in status.with_readiness(Readiness.READY)}
    if not config.is_quorum(member.id for member in config.members if member.node in ready):
        unready_names = ", ".join(m.name for m in status.machines if m.node not in ready)
        raise DaemonError(
            f"the machines that are ready would have no quorum without: {unready_names}",
            hint=(
                "greedw needs more than half of the members: upgrade more machines first, and "
                "check that they are up (greedw status)"
            ),
            exit_code=Exit.INCOMPATIBLE,
        )


class ClusterUpgrade:
    """Restarts all members of the cluster into the installed build after the same entry."""

    def __init__(
        self,
        node: Node,
        me: Member,
        upgrader: Upgrader,
        *,
        peers: Callable[[], tuple[Member, ...]],
        name_of: Callable[[NodeId], str],
    ) -> None:
        """Set up the upgrade; ``peers`` returns the connected members."""
        self._node = node
        self._me = me
        self._upgrader = upgrader
        self._peers = peers
        self._name_of = name_of

    async def run_trials(self) -> UpgradeStatus:
        """Run a trial start of the installed build on every member, which may take minutes.

        Raises:
            DaemonError: this node is not a member.
        """
        local_trial, others = await asyncio.gather(
            self._upgrader.local_trial(), self._upgrader.request_trials(self._peers())
        )
        config = self._ledger().config
        names = {node: self._name_of(node) for node in config.nodes}
        return compare_builds(config, self._me.node, {**others, self._me.node: local_trial}, names)

    async def restart(self, status: UpgradeStatus, *, leave_out: bool) -> EntryIndex:
        """Schedule a restart of the ready members; return the entry after which they restart.

        Raises:
            DaemonError: a member is not ready, so no member restarts.
        """
        config = self._ledger().config
        specs = (job.spec for job in self._ledger().waiting_jobs)
        if run := next((spec.id for spec in specs if spec.kind == RESERVATION), None):
            raise DaemonError(
                f"a restart of the daemons would end the ranks of {run}",
                hint=f"wait for that run; greedw jobs {run} shows its state",
                exit_code=Exit.REFUSED,
            )
        if not leave_out:
            self._check_all_responded(status)
        check_readiness(status, config, leave_out=leave_out)
        lead_entries = await self._entries_ahead()
        after = EntryIndex(self._ledger().index + lead_entries)
        ready = {machine.node for machine in status.with_readiness(Readiness.READY)} - {
            self._me.node
        }
        members = [member.id for member in config.members if member.node in ready]
        self._upgrader.restart_all(members, after)
        return after

    def _check_all_responded(self, status: UpgradeStatus) -> None:
        """Refuse to leave out a member that is alive but unreachable from this machine."""
        members = self._node.status(monotonic_us()).members
        alive_nodes = {member.id for member in members if member.state == "alive"}
        silent_names = ", ".join(
            m.name for m in status.with_readiness(Readiness.SILENT) if m.node in alive_nodes
        )
        if silent_names:
            raise DaemonError(
                f"{silent_names}: up, but no response reached this machine, so nothing was "
                "restarted",
                hint=(
                    "run greedw upgrade on a machine that all others can connect to, or continue "
                    "without those machines: greedw upgrade --leave-out"
                ),
                exit_code=Exit.INCOMPATIBLE,
            )

    async def _entries_ahead(self) -> int:
        """Return how many entries may commit before every member has the restart message.

        The estimate is the entry in progress plus one second's worth of entries, or 0 if no job is
        running.
        """
        ledger = self._ledger()
        if ledger.running_job is None:
            return 0
        before = ledger.index
        await asyncio.sleep(_RATE_SAMPLE_S)
        return 1 + int((self._ledger().index - before) / _RATE_SAMPLE_S)

    def _ledger(self) -> Ledger:
        ledger = self._node.ledger
        if ledger is None or self._me.id not in ledger.config:
            raise DaemonError(
                "this node is not currently a member of its cluster, so it cannot upgrade the "
                "others",
                hint=(
                    "restart greedwd on this machine only, or run the command on a member (greedw "
                    "status)"
                ),
                exit_code=Exit.INCOMPATIBLE,
            )
        return ledger
