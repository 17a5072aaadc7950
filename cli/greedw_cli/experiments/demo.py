"""The ``demo`` command: train on emulated machines while one fails and rejoins."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import time
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json
from greedw_cli.daemon import AsJson
from greedw_cli.experiments.demo_machines import OutageInjector, SpeedEmulator, speeds_of
from greedw_cli.experiments.demo_screen import (
    DemoOutcome,
    DemoScreen,
    as_json_object,
    print_summary,
)
from greedw_cli.experiments.local_cluster import node_status, with_local_cluster
from greedw_cli.jobs import jobs
from greedw_cli.jobs.progress import POLL_S, record_progress
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.control.diagnostic_calls import AuditJob
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import CALL_TIMEOUT_S, DaemonProcess
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.log.audit_report import AuditReport
from greedw_p2p.cluster.node.status import JobStage, ModeStatus
from greedw_p2p.description.kinds import DEFAULTS, MNIST_2NN
from greedw_p2p.errors import DaemonError, Exit

_MODEL_DEFAULTS: Final = DEFAULTS[MNIST_2NN]
BATCH: Final = 800
"""Global batch size, above the model's default so that per-round overhead is relatively small."""

NODES_MAX: Final = 32

LINKS_TIMEOUT_S: Final = 3.0
"""Maximum wait for all links to be measured. Training starts afterwards in any case."""

STALL_TIMEOUT_S: Final = 60.0
"""The demo fails if no round completes for this long, so that it cannot hang."""

_AWAIT_FINISH: Final = "training to finish"
_SLOW_START_HINT: Final = "the first run is slower because kernels are compiled"

FINISH_TIMEOUT_S: Final = 30.0
"""Maximum delay between the job finishing on the first daemon and on each other daemon."""


def demo(
    *,
    nodes: Annotated[
        int, typer.Option(ge=1, le=NODES_MAX, description="Number of emulated machines.")
    ] = 4,
    epochs: jobs.Epochs = _MODEL_DEFAULTS.epochs,
    batch: jobs.Batch = BATCH,
    seed: jobs.Seed = _MODEL_DEFAULTS.seed,
    keep: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            show_default=False,
            description="Keep state directories and logs in DIR, which must be new or empty.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Train on emulated machines of unequal speed while one of them fails and rejoins."""
    directory = None if keep is None else _empty_directory(keep)
    names = [f"lab-{number}" for number in range(nodes)]
    options = _DemoOptions(epochs=epochs, batch=batch, seed=seed)
    screen = DemoScreen(make_console(stderr=as_json), names)
    logs_hint = "The logs were deleted. To keep them, run: greedw demo --keep DIR"
    if directory is not None:
        logs_hint = f"All logs are kept in {directory}"
    outcome = with_local_cluster(
        names,
        lambda cluster: _train(cluster, options, screen),
        directory=directory,
        logs_hint=logs_hint,
    )
    if as_json:
        print_json(as_json_object(outcome))
    else:
        print_summary(screen.console, outcome, kept=directory)
    _check_outcome(outcome)


@dataclass(frozen=True, slots=True)
class _DemoOptions:
    epochs: int
    batch: int
    seed: int


def _train(cluster: LocalCluster, options: _DemoOptions, screen: DemoScreen) -> DemoOutcome:
    names = list(cluster.daemons)
    speeds = SpeedEmulator(cluster)
    start = f"Starting {formatting.plural(len(names), 'emulated machine')} on this computer ..."
    with screen.stage(start, slow_hint=_SLOW_START_HINT):
        cluster.start()
    with screen.stage("Forming a cluster ...") as result:
        cluster.form("demo")
        result.append(_wait_for_links(cluster))
    with screen.stage("Loading data ...", slow_hint=_SLOW_START_HINT):
        job_id = _submit(cluster, options)
        job = cluster.wait_for(
            partial(_started_job, cluster.first, job_id),
            jobs.PREPARE_TIMEOUT_S,
            "training to start",
        )
    screen.print_line(
        f"Training {job.kind} on {job.samples:,} digits, batch {job.batch:,}, "
        f"{formatting.plural(job.epochs, 'epoch')}"
    )
    return _watch(cluster, job_id, speeds, screen)


def _submit(cluster: LocalCluster, options: _DemoOptions) -> str:
    request = JobRequest(
        kind=MNIST_2NN,
        epochs=options.epochs,
        batch=options.batch,
        learning_rate=_MODEL_DEFAULTS.learning_rate,
        momentum=_MODEL_DEFAULTS.momentum,
        seed=options.seed,
    )
    call = SubmitTraining(request)
    return cluster.send(cluster.first, call, "training to start", jobs.PREPARE_TIMEOUT_S).job


def _wait_for_links(cluster: LocalCluster) -> str:
    """Wait up to ``LINKS_TIMEOUT_S`` for link measurements, and summarize their progress."""
    deadline_s = time.monotonic() + LINKS_TIMEOUT_S
    while True:
        tree = _poll_status(cluster, "the links to be measured").topology
        all_known = tree.links_known >= tree.links_wanted
        if all_known or time.monotonic() > deadline_s:
            break
        cluster.pause(POLL_S)
    count = len(cluster.daemons)
    members = "1 member" if count == 1 else f"{count} members"
    if count == 1:
        return members
    if all_known:
        return f"{members}, all links measured"
    return f"{members}, {tree.links_known} of {tree.links_wanted} links measured"


def _poll_status(cluster: LocalCluster, description: str) -> NodeDetails:
    """Return the first daemon's status.

    ``description`` names the awaited event in error messages.
    """
    return cluster.wait_for(partial(node_status, cluster.first), CALL_TIMEOUT_S, description)


def _job_of(node: NodeDetails, job_id: str) -> JobDetails | None:
    return next((job for job in node.jobs if job.id == job_id), None)


def _started_job(daemon: DaemonProcess, job_id: str) -> JobDetails | None:
    job = _job_of(node_status(daemon), job_id)
    return None if job is None or job.state is JobStage.PREPARING else job


def _watch(
    cluster: LocalCluster, job_id: str, speeds: SpeedEmulator, screen: DemoScreen
) -> DemoOutcome:
    """Display the job until it ends, then collect every daemon's replica digest."""
    meter = ThroughputMeter()
    # Kill the second daemon. The first is polled for status, and in a two-node cluster only the
    # first (the oldest member) can continue without the other.
    injector = OutageInjector(next(islice(cluster.daemons.values(), 1, None), None))
    start_s = last_progress_s = time.monotonic()
    last_round = -1
    running_status: NodeDetails | None = None
    estimates: list[ModeStatus] = []
    with screen.live():
        while True:
            speeds.update(job_id)
            node, now_s = _poll_status(cluster, _AWAIT_FINISH), time.monotonic()
            job = _job_of(node, job_id)
            if job is None:
                raise DaemonError(
                    f"job {job_id} is missing from the status of {cluster.first.name}"
                )
            record_progress(meter, job, now_s)
            screen.show(node, job, meter, now_s)
            if job.state.has_ended and not job.handing_over:
                break
            running_status = node
            if job.mode is not None:
                estimates.append(job.mode)
            remaining_s = meter.seconds_left(job.rounds - job.round)
            if message := injector.advance(node, job, remaining_s):
                screen.print_line(message)
            if job.round > last_round:
                last_round, last_progress_s = job.round, now_s
            _check_progress(cluster, job, now_s - last_progress_s)
            cluster.pause(POLL_S)
    if job.state is not JobStage.FINISHED:
        raise DaemonError(f"training {job.state}: {job.reason}", hint=cluster.first.log_tail())
    return DemoOutcome(
        job=job,
        seconds=now_s - start_s,
        solo_s=median(estimate.solo_ms for estimate in estimates) * job.round / 1000
        if estimates
        else None,
        outage=injector.outage,
        speeds=speeds_of(list(cluster.daemons)),
        round_ms_median=meter.round_ms_median(),
        running=running_status if running_status is not None else node,
        final=node,
        digests=_replica_digests(cluster, job_id, injector.offline_machine),
        audit=_audit(cluster, job_id),
    )


def _check_progress(cluster: LocalCluster, job: JobDetails, stalled_s: float) -> None:
    cluster.check_running(_AWAIT_FINISH)
    if stalled_s > STALL_TIMEOUT_S:
        raise DaemonError(
            f"no round completed for {stalled_s:.0f} s; the job is {job.state}: {job.reason}",
            hint=cluster.first.log_tail(),
            exit_code=Exit.UNREACHABLE,
        )


def _replica_digests(cluster: LocalCluster, job_id: str, absent: str | None) -> dict[str, str]:
    """Return the replica digest that each daemon except ``absent`` reports for itself."""
    return {
        name: cluster.wait_for(
            partial(_final_digest, daemon, job_id), FINISH_TIMEOUT_S, f"{name} to finish the job"
        )
        for name, daemon in cluster.daemons.items()
        if name != absent
    }


def _audit(cluster: LocalCluster, job_id: str) -> AuditReport:
    return cluster.send(cluster.first, AuditJob(job_id), "the audit").audit


def _final_digest(daemon: DaemonProcess, job_id: str) -> str | None:
    job = _job_of(node_status(daemon), job_id)
    return (
        job.digests.get(daemon.name) if job is not None and job.state is JobStage.FINISHED else None
    )


def _check_outcome(outcome: DemoOutcome) -> None:
    if not outcome.replicas_identical:
        raise DaemonError("the replicas differ; this is a bug in greedw, please report it")
    if not outcome.audit.complete:
        raise DaemonError(
            "not every sample was counted exactly once; this is a bug in greedw, please report it"
        )
    if outcome.job.accuracy is None:
        raise DaemonError(
            "the job finished without reporting an accuracy; this is a bug in greedw, please "
            "report it"
        )


def _empty_directory(path: Path) -> Path:
    directory = path.absolute()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        occupied = any(directory.iterdir())
    except OSError as error:
        raise DaemonError(f"{directory} cannot be used for --keep: {error.strerror}") from error
    if occupied:
        raise DaemonError(
            f"{directory} is not empty", hint="Pass a new or empty directory to --keep."
        )
    return directory
