"""Selection of the interface address that is advertised to peers."""

import ipaddress

import pytest

from greedw_daemon.system.interfaces import InterfaceAddress, ipv6_addresses, ranked

STABLE, TEMPORARY = "2001:db8::1", "2001:db8::c0de"


def table(*entries: tuple[str, int, str]) -> str:
    """Format addresses and their flags as in /proc/net/if_inet6."""
    return "".join(
        f"{ipaddress.IPv6Address(host).packed.hex()} 02 40 00 {flags:02x} {interface:>8}\n"
        for host, flags, interface in entries
    )


def best(route_source: str | None, *entries: tuple[str, int, str]) -> str:
    source = None if route_source is None else ipaddress.ip_address(route_source)
    return str(ranked(ipv6_addresses(table(*entries)), source)[0].address)


@pytest.mark.parametrize("flags", [0x01, 0x20, 0x21])
def test_stable_address_is_preferred_to_a_temporary_or_deprecated_one(flags: int) -> None:
    entries = (
        ("fd00::1", 0x80, "eth0"), (TEMPORARY, flags, "eth0"), (STABLE, 0x00, "eth0"),
        ("2001:db8:1::1", 0x80, "eth1"),
    )  # fmt: skip
    assert best(TEMPORARY, *entries) == STABLE
    assert best(TEMPORARY, (TEMPORARY, flags, "eth0")) == TEMPORARY


@pytest.mark.parametrize("flags", [0x40, 0x48])
def test_tentative_address_is_ignored(flags: int) -> None:
    assert ipv6_addresses(table((STABLE, flags, "eth0"))) == []


def test_default_route_address_ranks_first_and_host_local_addresses_are_excluded() -> None:
    hosts = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "192.0.2.1", "wlan0": "192.0.2.2"}
    found = [
        InterfaceAddress(interface, ipaddress.ip_address(host), is_stable=True)
        for interface, host in hosts.items()
    ]
    route_source = ipaddress.ip_address("192.0.2.2")
    assert [each.interface for each in ranked(found, route_source)] == ["wlan0", "eth0"]
    assert [each.interface for each in ranked(found, None)] == ["eth0", "wlan0"]
