"""The forms of ``greedw run`` and ``greedw resume`` for whole runs. All return an exit code."""

import gc
import os
import sys
import time
from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import typer
from msgspec import structs

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import read_status
from greedw_cli.scripts.command.whole.command_code import CommandCode, find_code, find_uv_code
from greedw_cli.scripts.command.whole.earlier_runs import EarlierRuns
from greedw_cli.scripts.command.whole.following import WholeRunFollower
from greedw_cli.scripts.command.whole.packing import PackedRun, WholeRunOptions
from greedw_cli.scripts.command.whole.project_environment import (
    PYTHON_VERSION_FILE,
    find_candidates,
)
from greedw_cli.scripts.command.whole.sweeps import SweepNotes
from greedw_cli.scripts.command.whole.uv_project import UvRun
from greedw_cli.scripts.user_command import UserCommand
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control.call import SCHEMA
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import ProvideCredentials
from greedw_daemon.control.whole_run_calls import (
    ANY_HOST,
    ChangeWholeRun,
    ChooseHosts,
    ChooseTrainingHosts,
    GetWholeRunWait,
    HostsReply,
    ResumeWholeRuns,
    RunAction,
    SubmitWholeRun,
)
from greedw_daemon.runs.run_output import shortened
from greedw_daemon.runs.status import RunStatus, idle_gpu_text
from greedw_daemon.whole_runs.directories import program_files, read_project, read_sent_run
from greedw_daemon.whole_runs.origin.staging import (
    finish_interrupted,
    interrupted_plans,
    locked_project,
)
from greedw_daemon.whole_runs.path_lists import PathState, SharedTraining
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.whole_runs.records import (
    COMMAND_CHARS_MAX,
    StoredBytes,
    Submission,
    as_reason,
)
from greedw_p2p.compute.notebook_cells import NOTEBOOK_SUFFIX
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.declared_requirements import nearest_file, workspace_root
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.project_files import is_general_directory, marked_project
from greedw_p2p.errors import DaemonError, Exit, GreedwError
from greedw_p2p.ids import JobId

_SOURCE_SUFFIXES: Final = b".py", b".sh", b".ipynb", b".yaml", b".yml", b".toml"


def run_whole(
    client: ControlClient,
    state_dir: Path,
    words: list[str],
    interpreter: str,
    options: WholeRunOptions,
) -> int:
    """Submit a command in the working directory."""
    project = _project()
    if os.path.basename(words[0] if words else "") == "uv":  # uv reads these files on the host
        project = str(workspace_root() or project)
        version_file = nearest_file(Path("__main__.py"), PYTHON_VERSION_FILE)
        options = replace(options, extra=[*options.extra, *filter(None, [version_file])])
    with reporting_wait(lambda: "finding the command's modules and packages"):
        command, code = interpret(words, interpreter, Path(project), options.variables)
    if options.training is None:
        chosen = client.send(ChooseHosts(options.on, options.without))
    else:
        _refuse_uv(command)
        chosen, training = _choose_machines(client, options.training, options.without)
        options = replace(options, training=training)
    gc.disable()  # collections would take a fifth of the time for a project with many files
    try:
        with _settled(project):
            earlier = EarlierRuns(state_dir, project)
            # The user of an attached run may need the notes to understand its output.
            notes = SweepNotes(state_dir, earlier.recent_ids() if options.is_detached else ())
            if options.training is not None:
                notes.show(_training_text(options.training))
            for note in chosen.notes:
                notes.show(f"note: {note}")
            inherits = chosen.choice.named is not None
            options = replace(options, earlier=earlier.open_ids, inherits=inherits)
            packed = PackedRun(command, code, project, options)
            packed.check(chosen.hosts, notes)
            for note in earlier.notes(packed.sizes):
                notes.show(f"note: {note}")
            files = packed.upload_project(client)
            # An earlier run's host keeps its results only if this run exists before they arrive.
            submission = _submission(client, packed, files, chosen, options, earlier)
            name = as_reason(command.name).removesuffix(".py").removesuffix(NOTEBOOK_SUFFIX)
            run = client.send(SubmitWholeRun(name, submission, chosen.choice, options.restarts)).run
    except OSError as error:
        raise DaemonError(f"the project cannot be read: {error}") from error
    finally:
        gc.freeze()
        gc.enable()
    assert run is not None, "the daemon has stored the run"
    if options.is_detached:
        return _leave_detached(client, state_dir, run, chosen, notes)
    notes.store(run)
    return WholeRunFollower(state_dir, run).follow()


def _submission(
    client: ControlClient,
    packed: PackedRun,
    files: StoredBytes,
    chosen: HostsReply,
    options: WholeRunOptions,
    earlier: EarlierRuns,
) -> Submission:
    """Upload a run's command, and describe the run."""
    host = chosen.choice.named
    return Submission(
        packed.upload_command(client),
        files,
        shortened(packed.line, COMMAND_CHARS_MAX),  # a sweep's runs often differ only at the end
        chosen.machine,
        int(time.time()),
        is_attended=not options.is_detached and earlier.may_be_passed(host, options.typed),
        is_shared=options.training is not None,
        needs_quorum=options.training is not None and options.training.needs_quorum,
        series=earlier.series,
        inherits=options.inherits,
    )


def _leave_detached(
    client: ControlClient, state_dir: Path, run: JobId, chosen: HostsReply, notes: SweepNotes
) -> int:
    """Wait until a host has a new run, and print the run's place and id."""
    follower = WholeRunFollower(state_dir, run)
    host = _accepting_host(follower)
    place = _place_text(client, run, follower.place)
    is_first = notes.show(f"The run is {place}. {follower.commands}", key="commands")
    if len({one.is_local for one in chosen.hosts}) > 1 and host == chosen.machine:
        notes.show(f"note: runs on {host} pause while it sleeps. To avoid that: --without {host}")
    notes.store(run)
    if is_first:
        print_line(run)
    elif sys.stdout.isatty():
        print_line(f"{run} is {place}")
    else:
        print_stderr(f"The run is {place}.")
        print_line(run)
    return Exit.DONE


def _refuse_uv(command: UserCommand) -> None:
    if command.words[0] == "uv":
        raise DaemonError(
            "a shared training needs an environment that greedw builds, but this command of uv "
            "builds its own",
            hint="use uv run with no options other than --extra, --group, --no-dev, --with and "
            "--python, and with packages that can be sent; or name one machine",
            exit_code=Exit.WRONG_USAGE,
        )


def _choose_machines(
    client: ControlClient, training: SharedTraining, without: tuple[str, ...]
) -> tuple[HostsReply, SharedTraining]:
    """Return a shared training's host, and the training with its nodes; raises DaemonError."""
    ranked = () if training.ranks is None else tuple(name for name, _ in training.ranks.counts)
    reply = client.send(ChooseTrainingHosts(training.machines, without, ranked))
    chosen, (host,) = reply.first, reply.first.hosts
    if not host.is_idle and len(reply.machines) > 1:
        note = (
            f"{host.name} is busy, so the run waits for its turn there. To run a whole command on "
            f"whichever machine is free instead: --on {ANY_HOST}"
        )
        chosen = structs.replace(chosen, notes=(note,))
    placement = {"machines": reply.machines, "nodes": reply.nodes, "excluded": reply.excluded}
    return chosen, structs.replace(training, **placement)


def _training_text(training: SharedTraining) -> str:
    """Say what a list means, because some tools take it for a choice among the machines."""
    machines, first = formatting.listing(training.machines), training.machines[0]
    if len(training.machines) == 1:
        return f"One training with ranks on the devices of {first}."
    subject = "The script" if training.ranks is None else "Rank 0"
    return f"One training on {machines} together. {subject} runs on {first}."


def attach_whole(client: ControlClient, state_dir: Path, run: RunStatus) -> int:
    """Follow a run that was submitted on this machine."""
    if not run.has_ended:
        _provide_credentials(client, state_dir, run.id)
        client.send(ChangeWholeRun(run.id, RunAction.RETRY))
    follower = WholeRunFollower(state_dir, run.id)
    follower.skip_earlier_output()
    return follower.follow()


def resume_whole(
    client: ControlClient, state_dir: Path, run: RunStatus, *, detach: bool, as_json: bool
) -> int:
    """Start a stopped or failed run's command again, in its directory on its host."""
    _prepare_resume(client, state_dir, run)
    client.send(ChangeWholeRun(run.id, RunAction.RESUME))
    if _restarted(state_dir, [run]):
        advice = "" if _is_shared(run) else " The script must load its own checkpoint."
        print_stderr(f"Restarting {run.command}.{advice}")
        _warn_of_edits(state_dir, [run])
    follower = WholeRunFollower(state_dir, run.id, uses_stdout=not as_json)
    if detach:
        _accepting_host(follower)
        place = _place_text(client, run.id, follower.place)
        print_stderr(f"The run is {place}. {follower.commands}")
    code = Exit.DONE if detach else follower.follow()
    if as_json:
        print_json({"schema": SCHEMA, "job": None, "run": read_status(client).run_named(run.id)})
    elif detach:
        print_line(run.id)
    return code


def resume_several(client: ControlClient, state_dir: Path, runs: Sequence[RunStatus]) -> None:
    """Resume all runs or none, and wait until their hosts have them; raises DaemonError."""
    for run in runs:
        _prepare_resume(client, state_dir, run)
    client.send(ResumeWholeRuns(tuple(run.id for run in runs)))
    if restarted := _restarted(state_dir, runs):
        count = formatting.plural(len(restarted), "run")
        are_shared = all(map(_is_shared, restarted))
        advice = "" if are_shared else " Each script must load its own checkpoint."
        print_stderr(f"Restarting {count}.{advice}")
        _warn_of_edits(state_dir, restarted)
    for run in runs:
        _accepting_host(WholeRunFollower(state_dir, run.id))


def _restarted(state_dir: Path, runs: Sequence[RunStatus]) -> list[RunStatus]:
    """Announce the resumed runs that only return their results, and return the others."""
    records = filter(None, (read_sent_run(state_dir, run.id) for run in runs))
    if fetched := [record.id for record in records if record.order.only_results]:
        print_stderr(f"Fetching the results of {format_names(fetched)}, without a new start.")
    return [run for run in runs if run.id not in fetched]


def _is_shared(run: RunStatus) -> bool:
    """The output of a shared training says from where it continues."""
    return run.whole is not None and run.whole.is_shared


def _prepare_resume(client: ControlClient, state_dir: Path, run: RunStatus) -> None:
    is_lost = run.whole is not None and run.whole.is_lost
    record = read_sent_run(state_dir, run.id)
    needs_script = not (is_lost or (record is not None and record.lacks_only_results))
    if run.job and run.is_closed and run.state is not RunState.FINISHED and needs_script:
        raise DaemonError(
            f"the training of {run.id} cannot be continued, because its script has ended for good "
            "or its states have been removed",
            hint="submit it again with greedw run",
            exit_code=Exit.REFUSED,
        )
    if not run.is_local:
        raise DaemonError(
            f"the run {run.id} was submitted on {run.machine}",
            hint=f"run there: greedw resume {run.id}",
            exit_code=Exit.WRONG_USAGE,
        )
    if not run.is_closed and (missing := _provide_credentials(client, state_dir, run.id)):
        raise DaemonError(
            f"the run {run.id} needs {missing}, and greedw does not store credentials",
            hint=f"export {missing} in this shell, and repeat the command",
            exit_code=Exit.WRONG_USAGE,
        )


def _warn_of_edits(state_dir: Path, runs: Sequence[RunStatus]) -> None:
    if edited := _edited_sources(state_dir, [run.id for run in runs]):
        print_stderr(
            f"warning: a resumed run has its old source, without your changes to "
            f"{format_names(edited)}. To use them, stop it and submit it again with greedw run"
        )


@contextmanager
def _settled(project: str) -> Generator[None]:
    """Keep a project free of partial deliveries."""
    with ExitStack() as lock:
        with reporting_wait(lambda: "another run's results are entering the project"):
            lock.enter_context(locked_project(project, is_shared=True))
            if interrupted_plans(project):
                lock.close()
                lock.enter_context(locked_project(project))
                finish_interrupted(project)
        yield


def _accepting_host(follower: WholeRunFollower) -> str:
    try:
        return follower.wait_until_accepted()
    except KeyboardInterrupt:
        print_stderr(f"\nThe daemon continues to send the run. {follower.commands}")
        raise


def _place_text(client: ControlClient, run: JobId, host: str) -> str:
    """Return an accepted run's host, with the run ahead of it."""
    with suppress(DaemonError):  # the run needs this machine no longer
        if (wait := client.send(GetWholeRunWait(run))).ahead:
            texts = f"on {host}, behind {wait.ahead}", idle_gpu_text(wait.idle_gpu)
            return "; ".join(filter(None, texts))
    return f"on {host}"


def interpret(
    words: list[str], interpreter: str, project: Path, given: Sequence[str]
) -> tuple[UserCommand, CommandCode]:
    """Return what the host starts, and the code that this needs."""
    variables = os.environ | dict(one.split("=", 1) for one in given if "=" in one)
    uv = UvRun.parse(words)
    if uv is not None or os.path.basename(words[0] if words else "") != "uv":
        own = words if uv is None else list(uv.command)
        candidates = find_candidates(own, interpreter, project, uv)
        command = _resolve(own, candidates.all[0])
        code = find_code(command.python_arguments or command.words, candidates, variables, uv)
        if not code.needs_uv:
            return command, code
    print_stderr("note: uv installs this command's packages itself, whatever GPU the host has")
    return UserCommand(("uv", *words[1:]), ()), find_uv_code(words, variables)


def _resolve(words: list[str], interpreter: str) -> UserCommand:
    try:
        return UserCommand.resolve(words, interpreter, is_environment_known=False)
    except ValueError as error:
        # Only the host may have this program, and it needs none of greedw's hooks in Python.
        is_program = bool(words) and words[0][:1].isalpha() and not set(words[0]) & {".", os.sep}
        has_files = all(os.path.exists(word) for word in words[1:2] if word.endswith(".py"))
        if is_program and has_files and not os.path.isfile(words[0]):
            return UserCommand(tuple(words), ())
        raise typer.BadParameter(str(error), param_hint="COMMAND") from error


def _project() -> str:
    working = Path.cwd()
    if is_general_directory(working):
        raise DaemonError(
            f"--on sends the whole working directory, but {working} is a home or shared directory",
            hint="move the script and its data into a directory of their own",
            exit_code=Exit.WRONG_USAGE,
        )
    return str(marked_project(working) or working)


def _provide_credentials(client: ControlClient, state_dir: Path, name: JobId) -> str:
    """Give the daemon a run's credentials from this shell, or else return the missing names."""
    if (run := read_sent_run(state_dir, name)) is None:
        return ""
    program = run.order.submission.command
    names = LaunchSettings.read(program_files(state_dir, program)).credential_names
    missing = " and ".join(one for one in names if one not in os.environ)
    if names and not missing:
        values = {one: os.fsencode(os.environ[one]) for one in names}
        client.send(ProvideCredentials(program.digest.hex(), values))
    return missing


def _edited_sources(state_dir: Path, names: Iterable[str]) -> list[str]:
    """Return the edited source and configuration files, which some resumed runs would lack."""
    edited = set[str]()
    compared = set[object]()
    for name in names:
        with suppress(OSError, GreedwError):
            run = read_sent_run(state_dir, name)
            if run is not None and run.order.submission.project not in compared:
                compared.add(run.order.submission.project)
                states = read_project(state_dir, run.order.submission).states
                edited.update(os.path.relpath(one.name) for one in states if _is_edited(one))
    return sorted(edited)


def _is_edited(state: PathState) -> bool:
    if state.content is None or not state.path.endswith(_SOURCE_SUFFIXES):
        return False
    return not state.has_content_of(PathState.read(state.name))
