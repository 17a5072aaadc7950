"""Listen and advertised addresses, which must be numeric and usable by peers.

A host name can resolve differently on each machine and can change, so a name in a setting is
resolved once, on this machine. A loopback, Docker, virtual bridge or tunnel address refers to a
different machine, or to none, when a remote peer dials it.
"""

import ipaddress
import re
import socket
from functools import cache
from typing import Final

from greedw_daemon.system.interfaces import (
    addresses_for_peers,
    is_interface_name,
    routable_addresses,
    supports_ipv6,
)
from greedw_p2p.config import Address
from greedw_p2p.errors import ConfigError, DaemonError

DEFAULT_PORT: Final = 7946

_NAME: Final = re.compile(r"(?![0-9.]+$|0x[0-9a-f]+$)\w[\w.-]*", re.IGNORECASE)
"""A host or interface name. It excludes mistyped addresses, which the resolver would accept."""


class NetworkNotUpError(ConfigError):
    """A name has no address yet, but may get one when DHCP, Wi-Fi or a VPN has connected."""


def resolve_name(text: str, option: str) -> str:
    """Replace the interface or host name in ``NAME[:PORT]`` by its address; keep any other text.

    Raises:
        ConfigError: the name has no address.
    """
    name, port = _split(text.strip())
    if name == "localhost" or not _NAME.fullmatch(name):
        return text
    try:
        host = _address_of(name)
    except (OSError, ValueError):
        interfaces = sorted({each.interface for each in routable_addresses()})
        is_early = is_interface_name(name) or not interfaces
        raise (NetworkNotUpError if is_early else ConfigError)(
            f"{option}: {name!r} is neither an interface with an address nor a known host name",
            hint=f"the network interfaces with an address are: {', '.join(interfaces) or 'none'}",
        ) from None
    host = f"[{host}]" if ":" in host else host
    return f"{host}:{port}" if port else host


@cache  # a reload of the settings must not depend on the name server
def _address_of(name: str) -> str:
    """Return an interface's or a host's address, preferring IPv4; raises OSError or ValueError."""
    if name == "lo":
        return "127.0.0.1"
    if own := [each for each in routable_addresses() if each.interface == name]:
        return str(min(own, key=lambda each: not each.is_stable).address)
    entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    found = [ipaddress.ip_address(entry[4][0]) for entry in entries]
    if name.partition(".")[0] == socket.gethostname().partition(".")[0]:
        # Debian maps the machine's own name to 127.0.1.1, which is not what peers mean by it.
        found = [each for each in found if not each.is_loopback and not each.is_link_local]
        found = found or [each.address for each in addresses_for_peers(4)]
    return str(min(found, key=lambda address: address.version))


def parse_listen(text: str, option: str) -> tuple[str, int]:
    """Split ``HOST:PORT``, ``[HOST]:PORT`` or ``HOST`` into a numeric host and a port.

    Port 0 lets the system choose one. A missing port defaults to ``DEFAULT_PORT``.

    Raises:
        ConfigError: the text is malformed, or the host is a name or a special-purpose address.
    """
    host, port = _split(text.strip())
    if host == "localhost":
        host = "127.0.0.1"
    try:
        parsed = ipaddress.ip_address(host)
    except ValueError:
        raise ConfigError(
            f"{option} takes a numeric address or a name, and a port, not {text!r}",
            hint=f"for example 127.0.0.1:{DEFAULT_PORT} or '[::1]:{DEFAULT_PORT}'",
        ) from None
    _reject_special(parsed, option)
    if port and (not port.isascii() or not port.isdigit() or int(port) > 65_535):
        raise ConfigError(f"{option}: {port!r} is not a TCP port", hint="ports go from 0 to 65535")
    return str(parsed), int(port) if port else DEFAULT_PORT


def _reject_special(address: ipaddress.IPv4Address | ipaddress.IPv6Address, option: str) -> None:
    """Reject special-purpose addresses, for which the kernel gives no useful error."""
    if address.is_multicast or (address.version == 4 and address.is_reserved):
        raise ConfigError(
            f"{option}: {address} is not an address that a machine can have",
            hint="list this machine's addresses: ip -brief address",
        )
    if isinstance(address, ipaddress.IPv4Address):
        return
    if address.is_link_local:
        raise ConfigError(
            f"{option}: {address} is a link-local address, which is only valid on one link",
            hint="choose another address of that interface: ip -brief address",
        )
    if address.ipv4_mapped:
        raise ConfigError(
            f"{option}: {address} is an IPv4-mapped IPv6 address",
            hint=f"write {address.ipv4_mapped}",
        )


def parse_advertised(text: str, option: str) -> tuple[str, int]:
    """Parse an advertised address in the same way as ``parse_listen``.

    Raises:
        ConfigError: the text is malformed, or the address cannot be dialed.
    """
    host, port = parse_listen(text, option)
    if ipaddress.ip_address(host).is_unspecified:
        raise ConfigError(
            f"{option} {text} is not an address that a peer can dial",
            hint="give the address at which peers reach this machine",
        )
    return host, port


def _split(text: str) -> tuple[str, str]:
    if text.startswith("["):
        host, closing, rest = text[1:].partition("]")
        if closing and (not rest or rest.startswith(":")):
            return host, rest.removeprefix(":")
        return text, ""
    if text.count(":") > 1:  # an IPv6 address without brackets cannot include a port
        return text, ""
    host, _, port = text.partition(":")
    return host, port


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is reachable only from this machine."""
    return ipaddress.ip_address(host).is_loopback


def is_local_address(host: str) -> bool:
    """Return whether a socket can currently be bound to ``host`` on this machine."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def missing_address(listen: tuple[str, int], advertise: str | None) -> str:
    """Describe the address that this machine lacks for ``listen``; empty if none.

    A missing address may still appear: interfaces get their addresses some time after boot, or when
    they connect to a network. Permanent problems are left for the listener to report.
    """
    host = ipaddress.ip_address(listen[0])
    if host.is_loopback or (host.version == 6 and not supports_ipv6()):
        return ""
    if host.is_unspecified:
        has_peer_address = advertise is not None or bool(addresses_for_peers(host.version))
        return (
            "" if has_peer_address else f"no interface has an IPv{host.version} address for peers"
        )
    return "" if is_local_address(str(host)) else f"no interface has the address {host}"


def address_for_peers(listen: Address, advertise: str | None) -> Address:
    """Return the address to advertise to peers.

    Args:
        listen: the address that the listening socket is bound to.
        advertise: the configured override. A missing port, or port 0, means the listening port.

    Raises:
        ConfigError: ``advertise`` is not an address that can be dialed.
        DaemonError: this machine currently has no address that a peer could use.
    """
    if advertise is not None:
        return _advertised(listen, advertise)
    host = ipaddress.ip_address(listen.host)
    if not host.is_unspecified:
        return listen
    candidates = addresses_for_peers(host.version)
    if not candidates:
        raise DaemonError(
            f"listening on {listen}, but no interface has an address that a peer could use",
            hint="set the address for peers: --advertise HOST:PORT",
        )
    return Address(str(candidates[0].address), listen.port)


def replacement_address(listen: Address, advertise: str | None, current: Address) -> Address | None:
    """Return a replacement for the advertised address ``current`` if it is gone or expiring.

    Return None if the address is still good, if there is no replacement yet, or if a specific
    listen or advertised address is configured.
    """
    host = ipaddress.ip_address(listen.host)
    if advertise is not None or not host.is_unspecified:
        return None
    candidates = addresses_for_peers(host.version)
    if not candidates:
        return None
    best = candidates[0]
    own = next((each for each in candidates if str(each.address) == current.host), None)
    if own is not None and (own.is_stable or not best.is_stable):
        return None
    return Address(str(best.address), current.port)


def _advertised(listen: Address, advertise: str) -> Address:
    host, port = parse_advertised(advertise, "--advertise")
    named_port = _split(advertise.strip())[1]
    return Address(host, port if named_port not in {"", "0"} else listen.port)
