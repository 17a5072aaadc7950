"""A simulated job that excludes a member with an unsuitable device."""

from greedw_p2p.cluster.node.events import SubmitJob
from greedw_p2p.compute.program_errors import UnsuitableDeviceError
from greedw_p2p.description.mode import ExecutionMode, OpenChoice
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.tasks import TrainingTask, UpdateRule
from greedw_p2p.errors import Cause
from greedw_p2p.ids import ContentDigest, JobId
from greedw_p2p.testing.cluster import INITIAL_STATE, JOB_SIZES, SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.worker import measured_step_time
from tests.support.node.job_queue import SECOND_US, status_of

JOB = JobId("sim-mixed")
REFUSAL = str(UnsuitableDeviceError("it has no bfloat16"))
AUTO = ExecutionMode(solo_enabled=True)
MODES = {
    "together": ExecutionMode(solo_enabled=False),
    "auto": AUTO,
    "fastest": ExecutionMode(
        solo_enabled=True, choice=OpenChoice(may_quantize=True), is_fastest=True
    ),
}


def make_unsuitable(host: SimHost, cause: Cause = Cause.UNSUITABLE_DEVICE) -> None:
    host.refusal_reason = REFUSAL
    host.data.refusal_cause = cause


def submit_without_first(
    cluster: SimCluster, mode: ExecutionMode = AUTO, epochs: int = 8, origin: int = 0
) -> None:
    """Submit a job that excludes host 0, which is the tie-breaker."""
    for host in cluster.hosts:
        host.unit_us = 20_000
    host, task = cluster.hosts[origin], TrainingTask(1, UpdateRule(0.1, 0.9))
    fields = JOB, "mnist-2nn", "", ContentDigest(b"data"), 64, 8, epochs, 16, task, mode, JOB_SIZES
    spec = JobSpec(*fields, excluded_nodes=(cluster.hosts[0].node_id,))
    host.load_for_submission(spec, INITIAL_STATE)
    step_time = measured_step_time(spec, host.unit_us)
    host.deliver(SubmitJob(77, spec, INITIAL_STATE, step_time, may_queue=True))


def wait_for_progress(cluster: SimCluster, number: int, job: JobId = JOB) -> None:
    before = status_of(cluster, number, job).round
    cluster.run_until(
        lambda: status_of(cluster, number, job).round > before + 20, within_us=60 * SECOND_US
    )
