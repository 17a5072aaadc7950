"""Detect loss of this machine's own network link (unplugged cable, lost Wi-Fi).

Missing heartbeats do not distinguish failed members from a local link that is down. The kernel
reports the link state under /sys/class/net.
"""

import errno
import ipaddress
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from greedw_daemon.system.interfaces import INTERFACES, all_addresses
from greedw_p2p.cluster.node.status import HealthWarning, MemberStatus

SUBJECT: Final = "network"

_REACHABLE_STATES: Final = frozenset({"alive", "leaving"})
_RESUME_HINT: Final = "greedwd resumes automatically once the other members are reachable"


def link_warnings(
    host: str, members: Iterable[MemberStatus], interfaces: Path = INTERFACES
) -> Iterator[HealthWarning]:
    """Yield health warnings about the local link while any member is unreachable.

    Args:
        host: the address that this daemon advertises.
        members: the member list from the node's status.
        interfaces: the sysfs directory of network interfaces.
    """
    has_unreachable = any(m.state not in _REACHABLE_STATES for m in members if not m.is_self)
    if not has_unreachable or ipaddress.ip_address(host).is_loopback:
        return
    interface_name = _interface_of(host)
    if interface_name:
        problem = _link_problem(interfaces / interface_name)
        if problem:
            description, advice = problem
            yield HealthWarning(
                SUBJECT, f"{interface_name}, which has the address {host}, {description}", advice
            )
        return
    lost_address_text = f"no interface of this machine has the address {host} any more"
    for interface in sorted(interfaces.glob("*")):
        # Interfaces without a device (bridges, tunnels) depend on the physical ones.
        problem = _link_problem(interface) if (interface / "device").exists() else None
        if problem:
            description, advice = problem
            yield HealthWarning(
                SUBJECT, f"{lost_address_text}, and {interface.name} {description}", advice
            )
            return
    yield HealthWarning(SUBJECT, lost_address_text, f"see ip -brief address; {_RESUME_HINT}")


def _link_problem(interface: Path) -> tuple[str, str] | None:
    """Return the problem and the advice for an interface that is down, otherwise None."""
    try:
        if (interface / "carrier").read_text(encoding="ascii").strip() != "0":
            return None
    except OSError as error:
        if error.errno != errno.EINVAL:  # the interface is gone, or the path is not an interface
            return None
        return "is switched off", f"switch it on: ip link set {interface.name} up; {_RESUME_HINT}"
    if (interface / "wireless").exists() or (interface / "phy80211").exists():
        return "is not connected to a Wi-Fi network", f"connect it, or move closer; {_RESUME_HINT}"
    return (
        "has no carrier: is the cable plugged in?",
        f"check both ends of the cable; {_RESUME_HINT}",
    )


def _interface_of(host: str) -> str | None:
    """Return the name of the interface that has the address ``host``, or None."""
    address = ipaddress.ip_address(host)
    found = all_addresses(address.version)
    return next((each.interface for each in found if each.address == address), None)
