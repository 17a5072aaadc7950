"""Verdicts and advice of the ``doctor`` checks."""

import errno
import os
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.diagnosis.findings import Verdict, lines_of, warn
from greedw_cli.diagnosis.links import (
    clock_finding,
    free_port_finding,
    link_findings,
    port_finding,
    version_finding,
)
from greedw_cli.diagnosis.machine import (
    KernelSelfTest,
    disk_finding,
    evaluate_kernels,
    kernel_findings,
)
from greedw_cli.diagnosis.requirements import socket_finding, time_finding, worker_finding
from greedw_daemon.network import service_detection
from greedw_daemon.network.link_check import LinkCheckResult, PeerLink
from greedw_p2p.errors import Exit
from greedw_p2p.plan.explain.responses import RateStatus
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.messages import RefusalCode, Refused

ADDRESS = "192.0.2.14:7946"
MEASURED = RateStatus(940.0, "traffic", 3000)


def link(name: str, refusal: str | None = "", ahead_ms: int | None = 4) -> PeerLink:
    answer = LinkCheckResult(refusal, ahead_ms)
    return PeerLink(name, "192.0.2.15:7946", answer, 0.4, MEASURED, None)


@pytest.fixture
def busy_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_port_is_ok_when_every_peer_reaches_it() -> None:
    found = port_finding(ADDRESS, [link("pi-1"), link("pi-2")])
    assert (found.verdict, found.text) == (Verdict.OK, f"{ADDRESS} is reachable from pi-1 and pi-2")


def test_port_warning_names_the_port_and_the_peer_that_cannot_reach_it() -> None:
    found = port_finding(ADDRESS, [link("pi-1"), link("pi-2", "no route to host")])
    assert found.verdict is Verdict.WARN
    assert "pi-2 (no route to host)" in found.text
    assert "pi-1" not in found.text
    assert "7946" in found.advice


def test_untested_port_is_a_warning_unless_it_is_on_loopback() -> None:
    assert port_finding(ADDRESS, []).verdict is Verdict.WARN
    assert port_finding("127.0.0.1:7946", []).verdict is Verdict.OK


def test_loopback_port_fails_if_members_are_on_other_hosts() -> None:
    found = port_finding("127.0.0.1:7946", [link("same-host")], is_cut_off=True)
    assert found.verdict is Verdict.FAIL
    assert "--listen" in found.advice
    refused = port_finding("127.0.0.1:7946", [link("pi-1", "you dialled yourself")])
    assert "--listen" in refused.advice


def test_connected_but_unresponsive_peer_is_attributed_to_large_packets() -> None:
    packets, clock, _ = link_findings([link("pi-1", None, None)])
    assert (packets.subject, packets.verdict) == ("packets", Verdict.FAIL)
    assert "pi-1" in packets.text
    assert clock.verdict is Verdict.WARN


def test_link_finding_shows_the_measurements() -> None:
    *_, last = link_findings([link("pi-1")])
    assert last.text == "0.40 ms RTT, sends 940 Mbit/s, receives at an unmeasured bandwidth"


@pytest.mark.parametrize(("ahead_ms", "word"), [(12_000, "ahead"), (-12_000, "behind")])
def test_large_clock_skew_is_reported_with_its_direction(ahead_ms: int, word: str) -> None:
    found = clock_finding([link("pi-1"), link("pi-2", ahead_ms=ahead_ms)])
    assert (found.verdict, found.text) == (Verdict.WARN, f"pi-2 is 12 s {word}")


def test_daemon_of_another_version_fails() -> None:
    assert version_finding("0.0.7").verdict is Verdict.FAIL


def test_port_in_use_fails_before_a_daemon_is_started(
    busy_port: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("GREEDW_LISTEN", f"127.0.0.1:{busy_port}")
    found = free_port_finding(tmp_path)
    assert found.verdict is Verdict.FAIL
    assert "in use" in found.text


def test_crash_of_the_kernel_self_test_is_reported_as_a_finding() -> None:
    (found,) = kernel_findings(os.abort)
    assert (found.subject, found.verdict) == ("kernels", Verdict.FAIL)
    assert "MemoryDenyWriteExecute" in found.advice


def test_missing_kernel_cache_and_fused_multiply_add_are_warnings(tmp_path: Path) -> None:
    slow = [found.verdict for found in evaluate_kernels(KernelSelfTest(8, 0, "", 0, 900.0))]
    fast = [
        found.verdict for found in evaluate_kernels(KernelSelfTest(0, 8, str(tmp_path), 8, 9e4))
    ]
    assert (slow, fast) == ([Verdict.WARN] * 2, [Verdict.OK] * 2)


@pytest.mark.slow
def test_machine_that_meets_the_daemon_requirements_passes(tmp_path: Path) -> None:
    place = tmp_path / ("long-" * 12) / ("path-" * 12) / "not yet there"
    place.parent.mkdir(parents=True)
    found = [worker_finding(), socket_finding(place), time_finding()]
    assert [one.verdict for one in found] == [Verdict.OK] * 3, found
    assert list(place.parent.iterdir()) == [], "the checks left files behind"


@pytest.mark.parametrize("call", ["memfd_create", "pidfd_open"])
def test_system_call_blocked_by_a_sandbox_is_named(
    call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(*_: object) -> int:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, call, forbidden, raising=False)  # some builds of Python lack both
    found = worker_finding()
    assert (found.subject, found.verdict) == ("worker", Verdict.FAIL)
    assert "Operation not permitted" in found.text
    assert call in found.advice


def test_file_system_without_sockets_fails_with_advice() -> None:
    found = socket_finding(Path("/proc/self/greedw"))
    assert (found.subject, found.verdict) == ("socket", Verdict.FAIL)
    assert "local disk" in found.advice


def test_clock_earlier_than_the_installation_is_a_warning() -> None:
    found = time_finding(lambda: 86_400.0 * 365)
    assert found.verdict is Verdict.WARN
    assert "1971-01-01 00:00 UTC, which is before greedw was installed" in found.text


@pytest.mark.parametrize(
    ("free", "verdict"),
    [(10**8, Verdict.WARN), (10**7, Verdict.FAIL), (10**11, Verdict.OK)],
)
def test_disk_check_uses_the_free_space_of_the_nearest_existing_parent(
    free: int, verdict: Verdict, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def usage(path: Path) -> Any:
        assert path == tmp_path
        return type("usage", (), {"free": free})

    monkeypatch.setattr("shutil.disk_usage", usage)
    assert disk_finding(tmp_path / "not" / "yet").verdict is verdict


def test_advice_is_on_a_separate_line() -> None:
    first, second = lines_of(warn("clock", "pi-2 is 12 s ahead", "set it"))
    assert first == "warn  clock         pi-2 is 12 s ahead"
    assert second.strip() == "set it"


def test_doctor_of_an_address_exits_with_7_if_the_port_is_closed(
    greedw: Callable[..., Any],
) -> None:
    refused = greedw("doctor", "127.0.0.1:1", "--json")
    assert refused.code == Exit.DEGRADED
    assert '"fit":false' in refused.out


def test_doctor_distinguishes_a_silent_port_from_a_daemon(
    greedw: Callable[..., Any], busy_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_detection, "PROBE_TIMEOUT_S", 0.2)
    silent = greedw("doctor", f"127.0.0.1:{busy_port}")
    assert silent.code == Exit.DEGRADED
    assert "sends nothing" in silent.out


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "is not a greedw daemon"),
        (b"", "closes them without a response"),
        (encode(Refused(RefusalCode.CLUSTER, "another cluster")), "without encryption"),
    ],
)
def test_doctor_of_an_address_identifies_the_responding_service(
    answer: bytes, words: str, greedw: Callable[..., Any]
) -> None:
    class Answering(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(answer)
            self.request.shutdown(socket.SHUT_WR)
            self.request.recv(4096)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Answering) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            assert words in greedw("doctor", f"127.0.0.1:{server.server_address[1]}").out
        finally:
            server.shutdown()
