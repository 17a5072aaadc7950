"""The execution mode that a waiting job will probably get, for its user."""

from greedw_p2p.log.job_mode import choose_job_mode
from greedw_p2p.log.job_queue import QueuedJob
from greedw_p2p.node.context import Context
from greedw_p2p.plan.mode_records import ChosenMode, StepTime


def forecast_mode(context: Context, job: QueuedJob, own: StepTime) -> ChosenMode | None:
    """Compare the modes by this node's timing, and the relative speeds in the running job."""
    ledger, spec = context.ledger, job.spec
    if ledger is None or not context.is_member:
        return None
    relative = {s.node: max(s.fixed_ns + spec.batch * s.unit_ns, 1) for s in ledger.view.speeds}
    slowest = max(relative.values(), default=1)
    own_ns, own_us = relative.get(job.origin, slowest), (own.step_us, own.fixed_us, own.whole_us)
    times = {
        member.node: StepTime(*(us * relative.get(member.node, slowest) // own_ns for us in own_us))
        for member in ledger.config.ids
        if member.node not in spec.excluded_nodes and context.peers.is_reachable(member)
    }
    return choose_job_mode(spec, ledger.view, ledger.config, times, job.origin, job.noise_scale)
