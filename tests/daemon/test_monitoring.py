"""The metrics endpoint, as scraped by Prometheus."""

import asyncio
import os
import socket
from math import isnan

import msgspec
import pytest
import structlog

from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.totals import RoundTotals, SmoothedLoss
from greedw_daemon.monitoring.endpoint import MetricsEndpoint
from greedw_daemon.system import log_setup
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.parts import MetricSums
from tests.support.daemon.scraping import STATUS, scrape, values_of

from .checkpoint_victim import checkpoint_at

ISOLATED_ENV = {"GREEDW_CONFIG": os.devnull}


def test_status_and_events_are_exported_in_base_units() -> None:
    feed = EventFeed()
    feed.record(Severity.WARNING, "worker lost", job="mnist-2nn-3f09ac", reason="it died")
    feed.record(Severity.WARNING, "frozen")
    found = values_of(scrape(None, STATUS, feed=feed))
    members = {state: n for state, n in found["greedw_members"].items() if n}
    assert members == {"alive": 1, "failed": 2}
    assert found["greedw_phase_seconds_total"] == {"compute": 3.0, "wait": 1.0, "transfer": 4.0}
    assert found["greedw_events_total"] == {"info": 0, "warning": 2, "error": 0}
    single = {name: labels[""] for name, labels in found.items() if list(labels) == [""]}
    expected = {
        "greedw_frozen": 1,
        "greedw_leader": 1,
        "greedw_quorum_members": 2,
        "greedw_job_running": 0,
        "greedw_job_round": 7,
        "greedw_job_loss": 0.25,
        "greedw_rounds_total": 7,
        "greedw_samples_total": 1792,
        "greedw_sent_bytes_total": 4096,
        "greedw_checkpoint_age_seconds": 1.5,
        "greedw_checkpoint_failing": 1,
        "greedw_worker_losses_total": 1,
        "greedw_tasks": 12,
        "greedw_status_age_seconds": 4,
    }
    assert {name: single[name] for name in expected} == expected
    assert isnan(single["greedw_job_accuracy_ratio"])


def test_every_series_exists_before_the_daemon_joins_a_cluster() -> None:
    before, after = values_of(scrape()), values_of(scrape(STATUS))
    assert {name: set(labels) for name, labels in before.items()} == {
        name: set(labels) for name, labels in after.items()
    }


def test_metric_names_have_the_greedw_prefix_and_counters_the_total_suffix() -> None:
    for family in scrape():
        assert family.name.startswith("greedw_")
        for sample in family.samples:
            assert (family.type == "counter") == sample.name.endswith("_total")


def test_totals_count_each_round_once_and_only_this_nodes_part() -> None:
    me, other = NodeId("a" * 32), NodeId("b" * 32)
    reports = tuple(RoundReport(node, 1, 10, 0, 2, 5, 100) for node in (me, other))
    entry = checkpoint_at(3).entry
    delta = msgspec.structs.replace(entry.delta, reports=reports)
    entry = msgspec.structs.replace(entry, delta=delta, outcome=MetricSums(10, 5.0, 7))
    totals = RoundTotals()
    for kind in (EntryKind.ROUND, EntryKind.EVALUATION, EntryKind.ROUND):
        totals.on_commit(msgspec.structs.replace(entry, kind=kind), me)
    assert totals.snapshot() == RoundTotals(
        2,
        20,
        30,
        15,
        6,
        300,
        work=totals.work,
        losses={entry.job.spec.id: SmoothedLoss(0.5, "", 2)},
    )


def test_idle_connection_is_closed_silently(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("greedw_daemon.monitoring.endpoint._Handler.timeout", 0.05)
    log_setup.configure(node="lab-1", log_format="text", level="info")

    async def main() -> bytes:
        endpoint = MetricsEndpoint(EventFeed())
        address = await endpoint.open("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(address.host, address.port)
        async with asyncio.timeout(30):
            received = await reader.read()
        writer.close()
        await endpoint.close()
        return received

    assert asyncio.run(main()) == b""
    assert "Traceback" not in capfd.readouterr().err


def test_address_in_use_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        with pytest.raises(DaemonError, match=f"in use by .* .process {os.getpid()}") as used:
            asyncio.run(MetricsEndpoint(EventFeed()).open("127.0.0.1", port))
    assert str(used.value).startswith(f"cannot serve metrics on 127.0.0.1:{port}: ")
    assert "--metrics-listen" in used.value.hint


def test_metrics_endpoint_is_disabled_by_default_and_uses_the_configured_address() -> None:
    assert parse_settings([], ISOLATED_ENV).metrics_listen is None
    settings = parse_settings([], ISOLATED_ENV | {"GREEDW_METRICS_LISTEN": "127.0.0.1:9746"})
    assert settings.metrics_listen == ("127.0.0.1", 9746)
    open_to_all = ["--metrics-listen", "192.0.2.14:9746"]
    assert parse_settings(open_to_all, ISOLATED_ENV).metrics_listen == ("192.0.2.14", 9746)


def test_process_without_a_log_keeps_its_output_free_of_log_lines(
    capsys: pytest.CaptureFixture[str],
) -> None:
    structlog.reset_defaults()

    log_setup.get_logger().info("worker started")
    log_setup.get_logger().warning("worker lost")

    out, err = capsys.readouterr()
    assert (out, "worker started" in err, "worker lost" in err) == ("", False, True)
