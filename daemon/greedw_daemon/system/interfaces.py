"""List and rank the local interface addresses that a peer could dial.

The usual libraries read addresses through netlink. This module does not, because the system-wide
systemd unit forbids netlink sockets and units installed by earlier versions are not updated.
"""

import array
import fcntl
import ipaddress
import socket
import struct
from pathlib import Path
from typing import Final, NamedTuple

INTERFACES: Final = Path("/sys/class/net")
"""The directory with the link state of each interface."""

_IPV6_TABLE: Final = Path("/proc/net/if_inet6")
_SIOCGIFCONF: Final = 0x8912
_REQUEST_BYTES: Final = 40
_REQUESTS_MAX: Final = 256

_VPN: Final = ("tailscale", "wg", "zt")
"""Name prefixes of the interfaces of Tailscale, WireGuard and ZeroTier."""

_LOCAL_ONLY: Final = (
    "br-", "cali", "cni", "docker", "dummy", "flannel", "ip6tnl", "lo", "ppp", "sit", "tap",
    "tun", "utun", "veth", "virbr", "vmnet", *_VPN,
)  # fmt: skip
"""Name prefixes of interfaces whose addresses are not usable from the machine's own network."""

# From linux/if_addr.h.
_TEMPORARY: Final = 0x01
_DUPLICATE: Final = 0x08
_DEPRECATED: Final = 0x20
_TENTATIVE: Final = 0x40

_HOST_BITS: Final = 64


class InterfaceAddress(NamedTuple):
    """An IP address and the interface that has it."""

    interface: str
    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    is_stable: bool
    """Whether the address is stable. An IPv6 address may be temporary or deprecated."""


def addresses_for_peers(version: int) -> list[InterfaceAddress]:
    """Return the addresses of one IP version that peers could dial, the best one first."""
    return ranked(all_addresses(version), _default_source(version))


def vpn_addresses() -> list[InterfaceAddress]:
    """Return this machine's addresses in virtual private networks, IPv4 first."""
    return [each for each in routable_addresses() if each.interface.startswith(_VPN)]


def routable_addresses() -> list[InterfaceAddress]:
    """Return all interface addresses except loopback and link-local ones, IPv4 first."""
    return [
        each
        for each in (*all_addresses(4), *all_addresses(6))
        if not (each.address.is_loopback or each.address.is_link_local)
    ]


def is_interface_name(name: str) -> bool:
    """Return whether an interface with this name exists, or is expected when a VPN connects."""
    return name.startswith(_VPN) or (INTERFACES / name).exists()


def all_addresses(version: int) -> list[InterfaceAddress]:
    """Return all interface addresses of one IP version."""
    return _ipv4_addresses() if version == 4 else ipv6_addresses(_read_table(_IPV6_TABLE))


def ranked(
    addresses: list[InterfaceAddress],
    default_source: ipaddress.IPv4Address | ipaddress.IPv6Address | None,
) -> list[InterfaceAddress]:
    """Return the addresses that are usable from other machines, the best one first.

    Args:
        addresses: all interface addresses.
        default_source: the source address of the default route. With IPv6 privacy extensions it is
            temporary, and a stable address on the same interface ranks higher.
    """
    interface = next((each.interface for each in addresses if each.address == default_source), None)
    usable = [
        each
        for each in addresses
        if not each.interface.startswith(_LOCAL_ONLY)
        and not (each.address.is_loopback or each.address.is_link_local)
    ]
    return sorted(
        usable,
        key=lambda each: (
            each.interface != interface,
            not each.is_stable,
            each.address != default_source,
            _ipv6_prefix(each.address) != _ipv6_prefix(default_source),
        ),
    )


def ipv6_addresses(table: str) -> list[InterfaceAddress]:
    """Parse the kernel's IPv6 address table, skipping tentative and duplicate addresses."""
    found: list[InterfaceAddress] = []
    for line in table.splitlines():
        digits, _, _, _, flags_text, interface = line.split()
        flags = int(flags_text, 16)
        if not flags & (_TENTATIVE | _DUPLICATE):
            address = ipaddress.IPv6Address(bytes.fromhex(digits))
            is_stable = not flags & (_TEMPORARY | _DEPRECATED)
            found.append(InterfaceAddress(interface, address, is_stable))
    return found


def supports_ipv6() -> bool:
    """Return whether the kernel supports IPv6."""
    return _IPV6_TABLE.exists()


def _ipv4_addresses() -> list[InterfaceAddress]:
    """Return all IPv4 addresses, including secondary ones."""
    buffer = array.array("B", bytes(_REQUEST_BYTES * _REQUESTS_MAX))
    pointer, _ = buffer.buffer_info()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFCONF, struct.pack("iL", len(buffer), pointer))
    size, _ = struct.unpack("iL", answer)
    found: list[InterfaceAddress] = []
    for start in range(0, size, _REQUEST_BYTES):
        request = buffer[start : start + _REQUEST_BYTES].tobytes()
        label = request[:16].split(b"\0")[0].decode(errors="replace")
        address = ipaddress.IPv4Address(request[20:24])
        found.append(InterfaceAddress(label.partition(":")[0], address, is_stable=True))
    return found


def _default_source(version: int) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the source address of the default route."""
    return route_source("192.0.2.1" if version == 4 else "2001:db8::1")


def route_source(target: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the source address of the route to ``target``, if any, without sending a packet."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, 9))
            return ipaddress.ip_address(probe.getsockname()[0])
    except OSError:
        return None


def _ipv6_prefix(address: ipaddress.IPv4Address | ipaddress.IPv6Address | None) -> int | None:
    """Return the /64 prefix of an IPv6 address, or None for any other address."""
    return int(address) >> _HOST_BITS if isinstance(address, ipaddress.IPv6Address) else None


def _read_table(table: Path) -> str:
    try:
        return table.read_text(encoding="utf-8", errors="replace")
    except OSError:  # for example, a kernel without IPv6
        return ""
