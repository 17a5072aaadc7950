"""``doctor`` checks of the Windows Subsystem for Linux."""

from collections.abc import Iterator
from typing import Final

from greedw_cli.diagnosis.findings import Finding, Verdict, fail, warn
from greedw_daemon.network.addresses import DEFAULT_PORT
from greedw_daemon.system.platforms import wsl_networking_mode, wsl_version

_SUBJECT: Final = "wsl"
_FIREWALL_RULE: Final = (
    f"allow TCP port {DEFAULT_PORT} in the Hyper-V firewall (New-NetFirewallHyperVRule)"
)
_KEEP_RUNNING: Final = "Keep a WSL terminal open, because Windows stops WSL when none is."


def wsl_findings() -> Iterator[Finding]:
    """Explain whether other machines can connect to this one; yield nothing outside WSL."""
    if wsl_version() == 1:
        yield fail(
            _SUBJECT,
            "WSL1 lacks system calls that greedw needs",
            "convert this distribution in PowerShell: wsl --set-version NAME 2",
        )
    if wsl_version() != 2:
        return
    mode = wsl_networking_mode()
    if mode == "mirrored":
        text = "WSL2 with mirrored networking, so this machine has the addresses of Windows"
        advice = f"To accept connections, {_FIREWALL_RULE}. {_KEEP_RUNNING}"
        yield Finding(Verdict.OK, _SUBJECT, text, advice)
        return
    networking = "NAT networking" if mode == "nat" else f"{mode or 'unknown'} networking"
    certainty = "cannot" if mode == "nat" else "may be unable to"
    yield warn(
        _SUBJECT,
        f"WSL2 with {networking}: other machines {certainty} connect to this one",
        "It can still join and train, with a token from another machine. To accept connections, "
        "set networkingMode=mirrored under [wsl2] in %UserProfile%\\.wslconfig, run wsl "
        f"--shutdown, and {_FIREWALL_RULE}. {_KEEP_RUNNING}",
    )
