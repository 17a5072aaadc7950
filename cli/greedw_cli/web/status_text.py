"""The dashboard's text: headline, problems and suggested next steps."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from greedw_cli import formatting
from greedw_cli.jobs.job_text import live_loss_text, loss_text, scores_text, skipped_text, terms_of
from greedw_cli.jobs.rank_text import placement_text
from greedw_cli.jobs.run_rows import count_text, current_sweeps
from greedw_cli.jobs.run_text import current_ranks, is_work, queue_note, run_of_newest_job
from greedw_cli.observation.status import HEALTHY, health_of, status_lines
from greedw_cli.status_details import JobDetails, NodeDetails, newest_job, unavailable_members
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.description.kinds import PROGRAM, is_pagerank
from greedw_p2p.description.mode import Reduction
from greedw_p2p.plan.explain.responses import BottleneckStatus

_TONES: Final = {
    "healthy": "good", "running": "good", "ready": "good", "finished": "good", "finishing": "good",
    "frozen": "bad", "failed": "bad", "no daemon": "bad", "no answer": "bad",
    "stopped": "calm", "preparing": "calm", "joining": "calm", "starting": "calm", "new": "calm",
    "queued": "calm",
}  # fmt: skip
"""Color class of each headline word. Other words are shown as warnings."""

_ROUTINE_LABELS: Final = frozenset(
    {
        "members", "outbound", "excluded", "job", "work", "balance", "tree", "checkpoint",
        "devices", "last event", "next", "warning", "queue", "runs", "ranks", "no share", "GPUs",
    }
)  # fmt: skip
"""Labels of ``greedw status`` lines that report no problem or appear elsewhere on the page."""

_SCRIPT_OUTCOMES: Final = {
    RunState.FINISHING: "still evaluates or saves",
    RunState.INTERRUPTED: "was interrupted, and may not have saved its model",
    RunState.STOPPED: "was stopped, and may not have saved its model",
    RunState.FAILED: "has failed",
    RunState.FINISHED: "is complete",
}

_REDUCTION_TEXT: Final = {
    Reduction.FLOAT32: "",
    Reduction.EXACT: "exact all-reduce",
    Reduction.INT8: "int8 all-reduce",
}


class Headline(NamedTuple):
    """A one-word state, its color class and a summary sentence."""

    word: str
    tone: str
    sentence: str


class NextStep(NamedTuple):
    """A suggested action and its command."""

    what: str
    command: str


def headline(word: str, sentence: str) -> Headline:
    """Return a headline with the color class of its word."""
    return Headline(word, _TONES.get(word, "warn"), sentence)


def headline_of(node: NodeDetails) -> Headline:  # noqa: PLR0911
    """Return the headline for a node's status."""
    health, job = health_of(node), newest_job(node)
    if health in {"joining", "leaving", "left", "frozen", "waiting"}:
        reason = node.pause or (job.reason if job is not None else "")
        text = reason if health == "waiting" else dict(status_lines(node, None))[health]
        return headline(health, _capitalize(text or "waiting for a member to return"))
    members, unavailable = len(node.members), len(unavailable_members(node.members))
    machines = formatting.plural(members, "machine")
    if run := current_ranks(node):
        return _ranks_headline(run, health)
    if (job is None or job.state.has_ended) and (runs := _runs_without_job(node)):
        return _runs_headline(runs, health)
    if job is None:
        ready = f"{members - unavailable} of {machines}" if unavailable else machines
        ready += " is ready" if members == 1 else " are ready"
        return headline("ready" if health == HEALTHY else health, f"{ready}. No job is running.")
    if job.state.has_ended:
        return _ended_headline(node, job, health)
    if not job.state.has_started:
        return _unstarted_headline(node, job)
    return headline(health, _running_text(node, job, members - unavailable, machines))


def _unstarted_headline(node: NodeDetails, job: JobDetails) -> Headline:
    if job.state is JobStage.QUEUED:
        text = f"{display_name(job)} has {job.reason}. {queue_note(node, job.id)}"
        return headline(job.state, text.rstrip())
    reason = job.reason or "the machines are loading data and compiling kernels"
    return headline(job.state, f"{display_name(job)} is starting: {reason.rstrip('.')}.")


def activity_of(node: NodeDetails, name: str) -> str:
    """Describe a member that computes no job's rounds."""
    for run in (one for one in node.runs if one.state is RunState.RUNNING):
        places = [run.machine] if run.whole is None else [run.whole.host]
        if name in (run.ranks.machines if run.ranks else places):
            return f"runs {run.id}"
    if any(gpu.node == name and gpu.other_program_bytes for gpu in node.gpus):
        return "its GPU is occupied"
    is_awaited = any(r.whole and r.whole.host == name and not r.has_ended for r in node.runs)
    return "between runs" if is_awaited else "ready"


def _runs_without_job(node: NodeDetails) -> list[RunStatus]:
    """Return the current sweeps if there is no job to show, or a script trains alone."""
    runs = current_sweeps(node.runs)
    is_alone = any(run.own_steps and run.state is RunState.RUNNING for run in runs)
    is_only_work = newest_job(node) is None and any(map(is_work, runs))
    return runs if is_alone or is_only_work else []


def _runs_headline(runs: Sequence[RunStatus], health: str) -> Headline:
    text = f"{formatting.plural(len(runs), 'run')}: {count_text(runs)}."
    return headline(_state_of_sweep(runs) if health == HEALTHY else health, text)


def _state_of_sweep(runs: Sequence[RunStatus]) -> str:
    """Return the state of the most advanced open run, or else the worst outcome."""
    states = {run.state for run in runs}
    if all(run.has_ended for run in runs):
        outcomes = RunState.FAILED, RunState.STOPPED, RunState.FINISHED
        return next(state for state in outcomes if state in states)
    for state in (RunState.RUNNING, RunState.FINISHING):
        if state in states:
            return state
    return "waiting" if all(run.has_ended or run.waits_for for run in runs) else "starting"


def _ranks_headline(run: RunStatus, health: str) -> Headline:
    if run.state is RunState.RUNNING and run.ranks:
        return headline(health, f"{run.id} runs as {placement_text(run.ranks.machines)}.")
    verb = "has" if run.state in {RunState.FINISHED, RunState.FAILED} else "is"
    return headline(run.state if health == HEALTHY else health, f"{run.id} {verb} {run.state}.")


def _ended_headline(node: NodeDetails, job: JobDetails, health: str) -> Headline:
    run = run_of_newest_job(node)
    if run is not None and run.state != job.state.value and run.state in _SCRIPT_OUTCOMES:
        text = f"The training has ended. The script on {run.machine} {_SCRIPT_OUTCOMES[run.state]}."
        return headline(run.state if health == HEALTHY else health, text)
    # The cluster is also healthy after a job was stopped, so prefer the job's state.
    word = job.state if health in {HEALTHY, job.state} else health
    ended = headline(word, _ended_text(job))
    has_warnings = bool(job.learning_warning or job.skips)
    return ended._replace(tone="warn") if has_warnings and ended.tone == "good" else ended


def _running_text(node: NodeDetails, job: JobDetails, available: int, machines: str) -> str:
    verb = "running" if is_pagerank(job.kind) else "training"
    solo_trainer = "" if job.mode is None else job.mode.solo_trainer
    if solo_trainer and len(node.members) > 1:
        others = (
            "The other machine replicates"
            if len(node.members) == 2
            else "The other machines replicate"
        )
        return (
            f"{display_name(job)} is {verb} in single-node mode on {solo_trainer}, which is "
            f"faster. {others} "
            "its state."
        )
    standby = () if job.mode is None else job.mode.standby
    if standby:
        copula = "is" if len(standby) == 1 else "are"
        active = formatting.plural(available - len(standby), "machine")
        names = formatting.listing(standby)
        return (
            f"{display_name(job)} is {verb} on {active}. {names} {copula} on standby, which is "
            "faster."
        )
    where = machines if available == len(node.members) else f"{available} of {machines}"
    if len(node.members) == 1:
        where = node.name
    return f"{display_name(job)} is {verb} on {where}."


def _cause_and_next_step(job: JobDetails) -> tuple[str, NextStep]:
    """Return the cause of a job's end, and the step that resumes the job."""
    if job.advice is None:
        return job.reason, NextStep("Resume from the latest checkpoint", f"greedw resume {job.id}")
    return job.advice.problem, NextStep(job.advice.purpose, job.advice.command)


def _ended_text(job: JobDetails) -> str:
    if job.state is JobStage.FINISHED:
        score = loss_text(job) if job.accuracy is None else scores_text(job)
        caveat = ", but the model did not learn" if job.learning_warning else ""
        return f"{display_name(job)} finished{caveat}: {score}."
    outcome = f"{display_name(job)} {'is' if job.state is JobStage.PAUSED else 'was'} {job.state}"
    outcome = f"{display_name(job)} failed" if job.state is JobStage.FAILED else outcome
    reason, _ = _cause_and_next_step(job)
    reason = f": {reason}" if reason and not _is_multiline(reason) else "."
    return f"{outcome} after round {job.round:,}{reason}"


def _is_multiline(reason: str) -> bool:
    """Return whether a reason has several lines, such as a traceback for each machine."""
    return "\n" in reason


def problems_of(node: NodeDetails, bottleneck: BottleneckStatus | None) -> list[tuple[str, str]]:
    """Return labeled descriptions of the current problems, followed by advice."""
    health = health_of(node)
    lines = status_lines(node, None, bottleneck)
    problems = [(word, text) for word, text in lines[1:] if word not in _ROUTINE_LABELS]
    job = newest_job(node)
    if job is not None and job.state.has_ended:
        reason, _ = _cause_and_next_step(job)
        problems += [("reason", reason)] if _is_multiline(reason) else []
        problems += [("result", job.learning_warning)] if job.learning_warning else []
    if job is not None:
        # The dashboard shows a job's reason only after the job has ended.
        shown = job.reason if job.state.has_ended else ""
        causes = [skip.text for skip in job.skips if skip.cause not in shown]
        problems += [("warning", text) for text in (*causes, skipped_text(job)) if text]
    if node.checkpoint is not None and node.checkpoint.error:
        problems.append(("checkpoint", f"write failed: {node.checkpoint.error}"))
    if health in {"degraded", "frozen", "waiting"}:
        problems += [(word, text) for word, text in lines if word == "next"]
    return problems


def next_steps(node: NodeDetails, *, has_checkpoint: bool = True) -> list[NextStep]:
    """Return the next steps for an ended job, or for a cluster that has no job.

    Without a checkpoint on this machine, a job that ended early cannot be resumed or exported.
    """
    job = newest_job(node)
    if not any(member.is_self for member in node.members):
        return []
    if (job is None or job.state.has_ended) and (steps := _steps_of_runs(node)):
        return steps
    if job is None:
        return [
            NextStep("Add a machine through SSH", "greedw up HOST"),
            NextStep("Train your script", "greedw run train.py"),
            NextStep("Or try a built-in model", "greedw train mnist-2nn"),
        ]
    if not job.state.has_ended:
        return []
    is_ranking = is_pagerank(job.kind)
    file = "ranks.tsv" if is_ranking else "model.safetensors"
    what = "Save the ranks" if is_ranking else "Save the model"
    save = NextStep(what, f"greedw export {job.id} -o {file}")
    if job.state is JobStage.FINISHED:
        predict = "greedw predict" if job.kind == PROGRAM else "greedw predict FILE"
        return [save] if is_ranking else [save, NextStep("Predict on new samples", predict)]
    steps = (
        [NextStep("Read this machine's log", "greedw logs")] if job.state is JobStage.FAILED else []
    )
    if not has_checkpoint or (job.state is JobStage.FAILED and job.kind == PROGRAM):
        # A resumed job runs its original program, so a fix needs a new job.
        what = "Fix the program and train again" if job.kind == PROGRAM else "Start the job again"
        command = "greedw pagerank FILE" if is_ranking else f"greedw train {job.kind}"
        steps.append(NextStep(what, "greedw train FILE" if job.kind == PROGRAM else command))
    if has_checkpoint:
        _, resume = _cause_and_next_step(job)
        steps += [resume] if job.state is JobStage.FAILED else [resume, save]
    return steps


def _steps_of_runs(node: NodeDetails) -> list[NextStep]:
    runs = _runs_without_job(node)
    if len(runs) > 1 and not current_ranks(node):
        return _sweep_steps(runs)
    run = current_ranks(node) or next(iter(runs), None) or run_of_newest_job(node)
    return [] if run is None else _run_steps(run)


def _sweep_steps(runs: Sequence[RunStatus]) -> list[NextStep]:
    place = f" on {runs[-1].machine}"
    steps = [NextStep(f"Read a run's output{place}", "greedw run --attach RUN")]
    if not all(run.has_ended for run in runs):
        steps.append(NextStep(f"Wait for all runs{place}", "greedw jobs --follow"))
        steps.append(NextStep(f"Stop all runs{place}", "greedw stop '*'"))
    return steps


def _run_steps(run: RunStatus) -> list[NextStep]:
    is_active = not run.has_ended and run.state is not RunState.INTERRUPTED
    if run.is_closed or run.ranks or run.whole or is_active:
        return [NextStep(f"Read the output on {run.machine}", f"greedw run --attach {run.id}")]
    command = "greedw resume" if run.has_ended or run.needs_job else "greedw run --attach"
    return [NextStep(f"Complete the run on {run.machine}", f"{command} {run.id}")]


def display_name(job: JobDetails) -> str:
    """Return a job's display name: its kind, or the file name of its program."""
    return str(job.id).rpartition("-")[0] or job.kind


def progress_details(job: JobDetails) -> list[str]:
    """Return the progress details: epoch, round, uncommitted loss and reduction."""
    details: list[str] = []
    has_fixed_length = not terms_of(job.kind).ends_on_convergence
    if has_fixed_length and job.epochs > 1:
        epoch = min(job.epochs, 1 + job.newest_round // -(-job.samples // job.batch))
        details.append(f"epoch {epoch:,} of {job.epochs:,}")
    limit = "" if has_fixed_length else "at most "
    details.append(f"round {job.newest_round:,} of {limit}{job.rounds:,}")
    return [*details, *filter(None, [live_loss_text(job), _REDUCTION_TEXT[job.reduction]])]


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]
