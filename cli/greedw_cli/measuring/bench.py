"""The ``bench allreduce`` command: compare each plan's time with the lower bound."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect
from greedw_cli.experiments.local_cluster import node_status, with_local_cluster
from greedw_cli.measuring.bench_results import SizeResult, as_json_object, result_lines
from greedw_cli.measuring.bench_runs import AllReduceBench, BenchProgress
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.client import ControlClient
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import CALL_TIMEOUT_S as CALL_S
from greedw_daemon.system.measurements import available_bytes
from greedw_daemon.worker.shared_memory import Regions
from greedw_p2p import sizes
from greedw_p2p.compute.jobs.allreduce import PAYLOAD_BYTES_MAX, PAYLOAD_BYTES_MIN, allreduce_layout
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import MIB
from greedw_p2p.sizes import format_size

DEFAULT_BYTES: Final = "6.65MB"
DEFAULT_ROUNDS: Final = 10
ROUNDS_MAX: Final = 100_000
LOCAL_MAX: Final = 32

LINKS_TIMEOUT_S: Final = 20.0
"""Maximum wait for local daemons to measure their links and for the estimates to settle."""

SETTLE_S: Final = 1.5
"""Time without a new log entry after which the link estimates count as stable."""

DAEMON_BYTES: Final = 200 * MIB
"""Approximate memory use of a daemon and its worker, excluding the buffers."""

Bytes = Annotated[
    list[str],
    typer.Option(
        "--bytes",
        metavar="SIZE",
        description=f"Payload size, at least 4 bytes; may be repeated. {sizes.HELP}.",
    ),
]
Rounds = Annotated[
    int,
    typer.Option(
        ge=1, le=ROUNDS_MAX, description="Number of rounds to measure, after three warm-up rounds."
    ),
]
Plans = Annotated[
    list[PlanStyle],
    typer.Option(
        "--plan", description="All-reduce plan; may be repeated to compare several plans."
    ),
]
Local = Annotated[
    int | None,
    typer.Option(
        ge=2,
        le=LOCAL_MAX,
        metavar="N",
        show_default=False,
        description="Benchmark N temporary daemons on this machine instead of the cluster.",
    ),
]


def allreduce(
    context: typer.Context,
    *,
    nbytes: Bytes = [DEFAULT_BYTES],  # noqa: B006 - typer copies it
    rounds: Rounds = DEFAULT_ROUNDS,
    plan: Plans = [PlanStyle.AUTO],  # noqa: B006
    local: Local = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Benchmark all-reduce across all members and verify every result on every node.

    Each combination of plan and size runs as a separate job. A round is timed from its start to its
    commit on the slowest node. With several sizes, --json prints an object whose "runs" list holds
    the single-size output for each size.
    """
    payload_sizes = _parse_sizes(nbytes)
    plans = list(dict.fromkeys(plan))
    with BenchProgress(make_console(stderr=True)) as progress:
        if local is None:
            connect(context, state_dir).send(
                calls.GetStatus()
            )  # waits if the daemon is still starting
            client = partial(_call_daemon, chosen_state_dir(context, state_dir))
            results = _run_on_cluster(
                AllReduceBench(client, progress), payload_sizes, plans, rounds
            )
        else:
            results = _run_locally(local, progress, payload_sizes, plans, rounds)
    if as_json:
        print_json(as_json_object(results))
        return
    for number, result in enumerate(results):
        for line in ([""] if number else []) + result_lines(result):
            print_line(line)


def _run_on_cluster(
    bench: AllReduceBench, payload_sizes: Sequence[int], plans: Sequence[PlanStyle], rounds: int
) -> list[SizeResult]:
    """Benchmark the daemon's cluster, and stop the running job if interrupted."""
    try:
        return bench.run(payload_sizes, plans, rounds)
    except KeyboardInterrupt:
        try:
            bench.stop()
        except (DaemonError, KeyboardInterrupt):
            print_stderr(
                f"Job {bench.job or ''} may still be running. Check with greedw jobs and stop it "
                "with greedw stop."
            )
        raise typer.Exit(Exit.INTERRUPTED) from None


def _run_locally(
    count: int,
    progress: BenchProgress,
    payload_sizes: Sequence[int],
    plans: Sequence[PlanStyle],
    rounds: int,
) -> list[SizeResult]:
    """Benchmark a temporary cluster of ``count`` daemons on this machine."""
    _check_memory(count, max(payload_sizes))

    def work(cluster: LocalCluster) -> list[SizeResult]:
        progress.show(f"starting {count} daemons on this machine")
        cluster.start()
        progress.show("forming a cluster and measuring its links")
        cluster.form("bench")
        wait_until_measured(cluster)

        def call(request: Call[ReplyT], timeout_s: float) -> ReplyT:
            return cluster.send(cluster.first, request, request.NAME, timeout_s)

        return AllReduceBench(call, progress, pause=cluster.pause).run(payload_sizes, plans, rounds)

    return with_local_cluster([f"lab-{number}" for number in range(count)], work)


def wait_until_measured(cluster: LocalCluster) -> None:
    """Wait up to ``LINKS_TIMEOUT_S`` until all links are measured and no entries commit."""
    now_s = time.monotonic()
    deadline_s, last_change_s, last_committed = now_s + LINKS_TIMEOUT_S, now_s, -1
    while now_s < min(deadline_s, last_change_s + SETTLE_S):
        node = cluster.wait_for(
            partial(node_status, cluster.first), CALL_S, "the link measurements"
        )
        now_s = time.monotonic()
        if (
            node.committed != last_committed
            or node.topology.links_known < node.topology.links_wanted
        ):
            last_committed, last_change_s = node.committed, now_s
        cluster.pause(SETTLE_S / 10)


def _call_daemon(state_dir: Path, call: Call[ReplyT], timeout_s: float) -> ReplyT:
    return ControlClient(state_dir, timeout_s).send(call)


def _parse_sizes(given: Sequence[str]) -> list[int]:
    """Parse the sizes into bytes and remove duplicates."""
    payload_sizes: list[int] = []
    for text in given:
        try:
            nbytes = sizes.parse_size(text)
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--bytes") from error
        if not PAYLOAD_BYTES_MIN <= nbytes < PAYLOAD_BYTES_MAX:
            raise typer.BadParameter(
                f"{text}: the size must be at least {PAYLOAD_BYTES_MIN} bytes and less than 1 TiB",
                param_hint="--bytes",
            )
        payload_sizes.append(nbytes)
    return list(dict.fromkeys(payload_sizes))


def _check_memory(count: int, nbytes: int) -> None:
    """Check that all daemons together fit in memory, since each one checks only its own buffers."""
    required = count * (Regions.of(allreduce_layout(nbytes)).total + DAEMON_BYTES)
    available = available_bytes()
    if required > available:
        raise DaemonError(
            f"{count} daemons with a payload of {sizes.format_size(nbytes)} need "
            f"{format_size(required)} of memory, but only {format_size(available)} is "
            "available",
            hint="use fewer daemons or a smaller --bytes",
        )
