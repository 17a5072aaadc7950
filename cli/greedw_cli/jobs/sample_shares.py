"""Each machine's share of a run's samples, for its closing line."""

from collections import Counter
from collections.abc import Mapping

from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.diagnostic_calls import AuditJob
from greedw_p2p.cluster.node.status import JobStatus
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError


def samples_of(client: ControlClient, job: JobStatus, used_steps: int | None) -> Counter[str]:
    """Return each machine's samples in the steps that a script has used; None stands for all.

    Raises:
        DaemonError: the daemon lacks the job's counts.
    """
    report = client.send(AuditJob(job.id, is_partial=True)).audit
    if not report.known:
        raise DaemonError(f"this machine has not received the sample counts of {job.id}")
    computed = Counter({node.name: node.samples for node in report.nodes})
    if used_steps is None:
        return computed
    steps_per_epoch = -(-job.samples // job.batch)
    used = used_steps * job.samples // steps_per_epoch
    total = computed.total()
    if used < total:  # the job was ahead of a script that has left it
        return Counter({name: count * used // total for name, count in computed.items()})
    if job.timing is not None and job.timing.single_node:  # its newest rounds are not committed
        computed[job.timing.machines[0]] += used - total
    return computed


def mean_step_samples(settings: ScriptSettings, read_samples: int) -> float:
    """Return the mean size of a step. A training below one epoch reads only a part of the data."""
    return read_samples / max(min(settings.steps_per_epoch, settings.steps), 1)


def shares_text(samples: Mapping[str, int], subject: str = "Samples") -> str:
    """Return a text such as ``Samples: desk 60 %, shed 40 %.``; empty without any samples."""
    if not (total := sum(samples.values())):
        return ""
    shares = (f"{name} {100 * samples[name] / total:.0f} %" for name in sorted(samples))
    return f"{subject}: {', '.join(shares)}."
