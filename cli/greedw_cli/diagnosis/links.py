"""``doctor`` checks of the daemon, its port and the links to its peers."""

import asyncio
import socket
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Final

from greedw_cli import formatting
from greedw_cli.daemon import CALL_TIMEOUT_S, member_status
from greedw_cli.diagnosis.findings import Finding, Verdict, fail, failure, ok, warn
from greedw_cli.observation.status import HEALTHY, health_of
from greedw_cli.waiting import WaitingClient
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.diagnostic_calls import ExamineLinks
from greedw_daemon.network.addresses import is_loopback, parse_listen
from greedw_daemon.network.link_check import PADDING, PeerLink
from greedw_daemon.network.listener import check_port
from greedw_daemon.network.reachability import LISTEN_HINT, LOOPBACK_ONLY
from greedw_daemon.network.service_detection import ServiceKind, detect_service
from greedw_p2p.cluster.node.status import MemberStatus, NodeStatus
from greedw_p2p.config import Address
from greedw_p2p.errors import ConfigError, DaemonError, Exit, PeerError
from greedw_p2p.plan.explain.responses import RateStatus
from greedw_p2p.sizes import format_size

CLOCK_OFFSET_MS_MAX: Final = 2_000
"""A larger clock offset means that the clocks are not synchronized by a time server."""

_DIALS: Final = 3
_DIAL_TIMEOUT_S: Final = 3.0
_ASSUMED: Final = "assumed"
_REACHABLE_STATES: Final = "alive", "leaving"
"""States of members that are currently reachable."""


def daemon_findings(state_dir: Path) -> Iterator[Finding]:
    """Check the daemon, its port, its cluster and the links to all peers."""
    client = WaitingClient(state_dir, CALL_TIMEOUT_S)
    try:
        status = client.send(calls.GetStatus())
    except DaemonError as error:
        if error.exit_code != Exit.NOT_RUNNING:
            yield failure("daemon", error)
            return
        yield warn("daemon", str(error), error.hint)
        yield free_port_finding(state_dir)
        return
    yield version_finding(status.version)
    for warning in status.health_warnings:
        yield warn(warning.subject, warning.text, warning.advice)
    if not status.has_cluster:
        yield warn("cluster", "this machine is not in a cluster yet", status.pause)
        yield port_finding(status.listening, ())
        return
    yield cluster_finding(status)
    try:
        links = client.send(ExamineLinks()).peers
    except DaemonError as error:
        yield failure("links", error)
        return
    members = status.members
    yield port_finding(
        status.address,
        links,
        is_cut_off=status.is_loopback_only,
        has_open_member=not members or any(not member.dials_only for member in members),
    )
    yield from link_findings(links, unreachable_members(members))


def free_port_finding(state_dir: Path) -> Finding:
    """Check whether a daemon could listen on its configured address."""
    try:
        listen = read_settings(collect_raw_settings({"state-dir": str(state_dir)})).listen
        check_port(*listen)
    except (ConfigError, DaemonError) as error:
        return failure("port", error)
    return ok("port", f"{Address(*listen)} is free for the daemon")


def version_finding(running: str) -> Finding:
    """Compare the daemon's version with that of this command."""
    own = version("greedw-p2p")
    if running == own:
        return ok("daemon", f"runs greedw {running}")
    return fail(
        "daemon", f"runs greedw {running}, but this command is version {own}", "restart greedwd"
    )


def cluster_finding(node: NodeStatus) -> Finding:
    """Summarize the cluster's health in one finding."""
    verdict = health_of(node)
    text = f"{verdict}, {formatting.plural(len(node.members), 'member')}"
    if verdict == HEALTHY:
        return ok("cluster", text)
    text = f"{text}: {node.pause}" if node.pause else text
    make = fail if verdict == "frozen" else warn
    return make("cluster", text, "greedw status shows what to do")


def unreachable_members(members: Iterable[MemberStatus]) -> dict[str, str]:
    """Return the unreachable members by name, each with a suffix such as " for 40 s"."""
    return {
        member.name: "" if member.heard_ms is None else f" for {formatting.age(member.heard_ms)}"
        for member in members
        if not member.is_self and member.state not in _REACHABLE_STATES
    }


def port_finding(
    address: str,
    links: Sequence[PeerLink],
    *,
    is_cut_off: bool = False,
    has_open_member: bool = True,
) -> Finding:
    """Evaluate the results of peers' attempts to connect back to this machine.

    Even if a peer cannot connect to this machine, the two share the connection that this machine
    opened, so this machine participates like any other member.

    Args:
        address: the address that this machine listens on.
        links: the connected peers, each with the result of its attempt.
        is_cut_off: whether the address is a loopback address although there are remote members.
        has_open_member: whether any member accepts incoming connections.
    """
    # ``refusal`` is the peer's connection error: empty on success, None if it did not respond.
    refused = [f"{link.name} ({link.answer.refusal})" for link in links if link.answer.refusal]
    reached = [link.name for link in links if link.answer.refusal == ""]
    host, port = parse_listen(address, "the address")
    if is_loopback(host) and (refused or is_cut_off):
        detail = f" from {formatting.listing(refused)}" if refused else f": {LOOPBACK_ONLY}"
        return fail("port", f"{address} is not reachable{detail}", LISTEN_HINT)
    if refused or not has_open_member:
        return _closed_port_finding(
            address, port, refused, reached, has_open_member=has_open_member
        )
    if reached:
        return ok("port", f"{address} is reachable from {formatting.listing(reached)}")
    if is_loopback(host):
        return ok("port", f"{address}, reachable only from this machine (greedwd --listen)")
    advice = f"try from another machine: greedw doctor {address}"
    return warn("port", f"no peer is available to test {address}", advice)


def _closed_port_finding(
    address: str, port: int, refused: list[str], reached: list[str], *, has_open_member: bool
) -> Finding:
    """Return the finding for a port that peers cannot connect to, with its effect and fix."""
    open_port_advice = (
        f"open TCP port {port} here (ufw allow {port}/tcp) and forward it to this machine in the "
        "router; or advertise another address: greedwd --advertise"
    )
    if not has_open_member:
        text = "no member accepts incoming connections, so members cannot connect to each other"
        return fail("port", text, f"on at least one machine, {open_port_advice}")
    text = f"{address} is not reachable from {formatting.listing(refused)}"
    if reached:
        advice = (
            "this machine connects to them instead. To accept their connections, "
            f"{open_port_advice}"
        )
        return warn("port", text, advice)
    text = f"outbound only: {text}"
    advice = (
        "It participates normally, and reaches other outbound-only members through machines that "
        f"accept connections. To accept connections, {open_port_advice}"
    )
    return Finding(Verdict.OK, "port", text, advice)


def dials_only_line(client: ControlClient) -> str:
    """Return a note if no peer can connect to this newly joined machine; else empty.

    Raises:
        DaemonError: the daemon does not respond.
    """
    answers = [link.answer for link in client.send(ExamineLinks()).peers]
    refusals = [answer.refusal for answer in answers if answer.refusal is not None]
    if not refusals or not all(refusals):
        return ""
    return (
        "It can only connect outbound: a router or firewall blocks incoming connections. This is "
        "supported; greedw doctor has the details."
    )


def link_findings(
    links: Sequence[PeerLink], unreachable: Mapping[str, str] | None = None
) -> Iterator[Finding]:
    """Check large packets, clocks and each link, using the peers' latest responses.

    ``unreachable`` maps peers that are connected but send no heartbeats to the outage's duration.
    """
    if not links:
        return
    outages = unreachable or {}
    silent = [
        link.name for link in links if link.answer.refusal is None and link.name not in outages
    ]
    answered = [link for link in links if link.answer.refusal is not None]
    size = format_size(len(PADDING))
    if silent:
        yield fail(
            "packets",
            f"{formatting.listing(silent)} did not respond to a message of {size}, although "
            "connected",
            "a tunnel on the path may drop full-size packets: try a smaller MTU on that interface "
            "(ip link set dev NAME mtu 1280)",
        )
    elif answered:
        peers = formatting.listing([link.name for link in answered]) if outages else "every peer"
        yield ok("packets", f"a message of {size} reaches {peers} and returns")
    yield clock_finding(links)
    for link in links:
        if link.answer.refusal is None:
            outage_text = outages.get(link.name, "")
            detail = (
                f"unreachable{outage_text}"
                if link.name in outages
                else "connected, but not responding"
            )
            yield warn(f"to {link.name}", detail, "on that machine: greedw doctor")
            continue
        rtt = "RTT unknown" if link.rtt_ms is None else f"{formatting.millis(link.rtt_ms)} RTT"
        yield ok(
            f"to {link.name}",
            f"{rtt}, sends {_bandwidth_text(link.sends)}, receives "
            f"{_bandwidth_text(link.receives)}",
        )


def clock_finding(links: Sequence[PeerLink]) -> Finding:
    """Compare this machine's clock with those of its peers."""
    offsets_ms = {
        link.name: link.answer.ahead_ms for link in links if link.answer.ahead_ms is not None
    }
    offset_texts = [
        f"{name} is {formatting.age(abs(ms))} {'ahead' if ms > 0 else 'behind'}"
        for name, ms in offsets_ms.items()
        if abs(ms) > CLOCK_OFFSET_MS_MAX
    ]
    if offset_texts:
        advice = "synchronize the clocks (timedatectl set-ntp true): tokens and logs depend on them"
        return warn("clock", formatting.listing(offset_texts), advice)
    if not offsets_ms:
        return warn(
            "clock",
            "no peer has reported its clock",
            "greedw status shows which members are reachable",
        )
    offset_ms = max(abs(ms) for ms in offsets_ms.values())
    reference = (
        "every peer's clock"
        if len(offsets_ms) == len(links)
        else f"the clocks of {formatting.listing([*offsets_ms])}"
    )
    return ok("clock", f"within {formatting.millis(offset_ms)} of {reference}")


def peer_findings(state_dir: Path, peer: str) -> Iterator[Finding]:
    """Check one peer, given as a member's name or as an address."""
    if ":" in peer or peer.replace(".", "").isdigit():
        try:
            address = Address(*parse_listen(peer, "PEER"))
        except ConfigError as error:
            raise DaemonError(str(error), hint=error.hint, exit_code=Exit.WRONG_USAGE) from error
        yield dial_finding(address)
        return
    client = WaitingClient(state_dir, CALL_TIMEOUT_S)
    node = member_status(client)
    matches = [member for member in node.members if member.name == peer and not member.is_self]
    if not matches:
        others = [member.name for member in node.members if not member.is_self]
        raise DaemonError(
            f"no other member is named {peer!r}",
            hint=f"specify one of {', '.join(others) or '(none)'}, or an address HOST:PORT",
            exit_code=Exit.WRONG_USAGE,
        )
    yield dial_finding(Address(*parse_listen(matches[0].address, "the address")))
    links = client.send(ExamineLinks(peer)).peers
    if links:
        yield port_finding(node.address, links)
        yield from link_findings(links, unreachable_members(node.members))
    else:
        yield fail("link", f"{peer} is not connected", "greedw status shows since when")


def dial_finding(address: Address) -> Finding:
    """Connect to an address several times; the fastest attempt gives the round-trip time."""
    times_s: list[float] = []
    for _ in range(_DIALS):
        start_s = time.monotonic()
        try:
            socket.create_connection((address.host, address.port), _DIAL_TIMEOUT_S).close()
        except OSError as error:
            reason = error.strerror or f"no response within {_DIAL_TIMEOUT_S:g} s"
            return fail(
                "dial",
                f"{address} cannot be reached: {reason.lower()}",
                "check that greedwd is running there, listens on that address, and that TCP port "
                f"{address.port} is open (on that machine: greedw doctor)",
            )
        times_s.append(time.monotonic() - start_s)
    return service_finding(address, f"responds in {formatting.millis(1000 * min(times_s))}")


def service_finding(address: Address, latency_text: str) -> Finding:
    """Check that the service at an address is a greedw daemon."""
    try:
        service_kind = asyncio.run(detect_service(address))
    except PeerError as error:
        return fail("dial", f"{address} {latency_text}, then fails: {error}", "try again")
    owner_hint = (
        f"check on that machine which process owns the port: ss -ltnp 'sport = :{address.port}'"
    )
    if service_kind is ServiceKind.SILENT:
        return fail("dial", f"{address} accepts connections, but sends nothing", owner_hint)
    if service_kind is ServiceKind.OTHER_PROGRAM:
        return fail("dial", f"{address} {latency_text}, but is not a greedw daemon", owner_hint)
    if service_kind is ServiceKind.HANGS_UP:
        advice = (
            "greedwd does this until it is in a cluster (run greedw join there); otherwise "
            f"{owner_hint}"
        )
        return warn(
            "dial", f"{address} accepts connections, but closes them without a response", advice
        )
    encryption_text = "with TLS" if service_kind is ServiceKind.SECURED else "without encryption"
    return ok("dial", f"{address} {latency_text}, {encryption_text}")


def _bandwidth_text(rate: RateStatus | None) -> str:
    is_known = rate is not None and rate.source != _ASSUMED
    return (
        formatting.bandwidth(rate.mbit)
        if rate is not None and is_known
        else "at an unmeasured bandwidth"
    )
