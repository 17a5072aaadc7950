"""Choose the address on which ``greedw up`` lets the daemon listen."""

import ipaddress
from collections.abc import Sequence

from greedw_daemon.network.addresses import DEFAULT_PORT
from greedw_daemon.network.listener import check_port
from greedw_daemon.system.interfaces import (
    addresses_for_peers,
    all_addresses,
    route_source,
    vpn_addresses,
)
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError


def choose_listen(peers: Sequence[str] = ()) -> str:
    """Return the ``listen`` setting for a cluster with machines at the addresses ``peers``.

    The port is the default one if that is free, and otherwise chosen by the system.
    """
    host = choose_host(peers)
    try:
        check_port(host, DEFAULT_PORT)
    except DaemonError:
        return str(Address(host, 0))
    return str(Address(host, DEFAULT_PORT))


def choose_host(peers: Sequence[str]) -> str:
    """Return the source address of the route to a peer, or else this machine's main address.

    The main address is returned as the wildcard, with which the daemon follows address changes,
    unless the wildcard would add a public address. A machine without a network gets loopback.
    """
    main = [found[0] for version in (4, 6) if (found := addresses_for_peers(version))]
    routed = next(filter(None, map(route_source, peers)), None)
    if routed is None or routed.is_link_local:
        # The machine's own IPv6 address comes last, because it is usually public.
        own = sorted((*main, *vpn_addresses()), key=lambda each: each.address.version)
        routed = own[0].address if own else ipaddress.ip_address("127.0.0.1")
    # The source of an IPv6 route may be a temporary address of the main interface.
    aliases = [a.address for a in all_addresses(6) if a.interface in {m.interface for m in main}]
    if routed not in (*aliases, *(each.address for each in main)):
        return str(routed)
    wildcard = "0.0.0.0" if routed.version == 4 else "::"  # noqa: S104 - checked below
    return wildcard if routed.is_global or not public_addresses(wildcard) else str(routed)


def public_addresses(host: str) -> list[str]:
    """Return the public addresses at which a daemon that listens on ``host`` is reachable."""
    address = ipaddress.ip_address(host)
    covered = (
        [each.address for each in all_addresses(address.version)]
        if address.is_unspecified
        else [address]
    )
    return [str(each) for each in covered if each.is_global]
