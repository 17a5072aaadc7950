"""The run's side of a training that greedw cannot distribute, and that continues as under python.

Such a run has no job, no place in the queue and no saved state, so it is never restarted. It keeps
the turn on its GPU until it ends, because no hook is left that could pass the turn on.
"""

from greedw_cli.console import print_stderr
from greedw_cli.jobs.host_advice import alone_advice
from greedw_cli.jobs.run_advice import refusal_hint
from greedw_cli.scripts.check_result import CheckResult
from greedw_cli.scripts.device_wait import wait_for_gpu
from greedw_cli.scripts.execution import CommandExecution
from greedw_cli.scripts.script_clock import write_alone_reason
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.cluster.log.history import UNCOUNTED_STEPS
from greedw_p2p.compute.program_errors import NeedsRewriteError
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import GreedwError, with_hint
from greedw_p2p.scripts.script_process.failures import describe


def report_undistributed(execution: CommandExecution, obstacle: Exception) -> None:
    """Print the reason with its remedy, and keep it for the closing line and the run's status."""
    directory = RunDirectory(execution.path.parent)
    record = directory.read()
    reason = describe(obstacle)
    if isinstance(obstacle, GreedwError):
        hint = refusal_hint(obstacle, record)
        if not hint or isinstance(obstacle, NeedsRewriteError):
            hint = alone_advice(directory.state_dir, record) or hint
        reason = with_hint(obstacle, hint)
    reason = " ".join(reason.splitlines())
    if record.is_check:
        from greedw_cli.scripts.script_process.check_process import end_check  # noqa: PLC0415

        end_check(directory.path, CheckResult(obstacle=reason))
    print_stderr(f"warning: the script continues on {script_machine()} only, because {reason}")
    write_alone_reason(execution.path, reason)
    if not (record.job or execution.has_ended()):
        directory.record_when_possible(run_events.OwnStepsCounted(UNCOUNTED_STEPS))


def wait_for_jobs(execution: CommandExecution) -> None:
    """Give up the run's place in the queue, and take the GPU once no job computes on it."""
    wait_for_gpu(RunDirectory(execution.path.parent), is_undistributed=True)
    DEVICE_TURN.take()
