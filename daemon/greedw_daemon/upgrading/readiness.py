"""The members' readiness for an upgrade, judged by their installed builds."""

from enum import StrEnum

import msgspec

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import NodeId


class Readiness(StrEnum):
    """A machine's readiness for the target build, which is the one installed on this machine."""

    READY = "ready"
    """The target build is installed and starts."""

    OTHER = "other"
    """A different build is installed, usually the old one."""

    BROKEN = "broken"
    """The target build is installed but does not start."""

    SILENT = "silent"
    """The machine is not connected or does not respond."""


class MemberBuild(msgspec.Struct, frozen=True):
    """One member's builds and readiness, as shown by the command."""

    node: NodeId
    name: str
    readiness: Readiness
    running: str
    installed: str
    failure: str


class UpgradeStatus(msgspec.Struct, frozen=True):
    """The target build and each member's readiness for it."""

    target: str
    machines: tuple[MemberBuild, ...]

    @property
    def is_needed(self) -> bool:
        """Whether any responding member runs a build other than the target."""
        return any(machine.running not in {"", self.target} for machine in self.machines)

    def with_readiness(self, readiness: Readiness) -> list[MemberBuild]:
        """Return the machines with the given readiness."""
        return [machine for machine in self.machines if machine.readiness is readiness]


def check_trials(status: UpgradeStatus, *, leave_out: bool) -> None:
    """Require that the installed version starts on every machine that is not left out.

    A damaged installation has a different digest, so it counts as a different build that fails.

    Raises:
        DaemonError: the installed version does not start on some machine.
    """
    failed = [machine for machine in status.machines if machine.failure]
    broken = status.with_readiness(Readiness.BROKEN) if leave_out else failed
    if broken:
        names: dict[str, list[str]] = {}
        for machine in broken:
            names.setdefault(machine.failure, []).append(machine.name)
        causes = "\n".join(f"{', '.join(names[failure])}: {failure}" for failure in names)
        raise DaemonError(
            f"the installed greedw does not start everywhere, so nothing was restarted.\n{causes}",
            hint=(
                "reinstall it there, or install the old version everywhere; the running daemons "
                "are unaffected"
            ),
            exit_code=Exit.INCOMPATIBLE,
        )
