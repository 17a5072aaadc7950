"""Submits a script's job from the user's process, at the script's first training step."""

import json
import os
import secrets
import sys
import time
from collections.abc import Callable, Container, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from greedw_cli.console import print_stderr
from greedw_cli.isolation import daemon_environment
from greedw_cli.jobs.jobs import submit
from greedw_cli.jobs.program_start import PackedProgram, bundle_small_files, upload_program
from greedw_cli.scripts.interrupts import interruptible
from greedw_cli.scripts.script_clock import ScriptClock
from greedw_cli.scripts.script_process.set_up_files import SetUpFiles
from greedw_cli.scripts.script_process.start_client import start_client
from greedw_cli.scripts.submitted_files import START_PREFIX
from greedw_cli.waiting import WaitLine
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.shipping.bundle import Bundle, collect
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.file_access import SYSTEM_DIRECTORIES, FileRecorder
from greedw_p2p.compute.shipping.launch import (
    LaunchSettings,
    is_secret_variable,
    portable_variables,
    referenced_variables,
)
from greedw_p2p.compute.shipping.package_listing import list_packages
from greedw_p2p.compute.shipping.script_files import (
    ScriptSelection,
    ScriptUse,
    check_extra_paths,
    select_script_files,
)
from greedw_p2p.compute.shipping.script_imports import script_imports
from greedw_p2p.compute.shipping.start_variables import START_VARIABLES
from greedw_p2p.errors import Cause, DaemonError, Exit, JobRefusedError
from greedw_p2p.plan.mode_records import ModeName
from greedw_p2p.record import pack
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, ScriptLaunch
from greedw_p2p.scripts.recipes.sample_undo import dry_reading
from greedw_p2p.scripts.restart.start_state import save_start
from greedw_p2p.scripts.script_code.invocation import Invocation
from greedw_p2p.scripts.script_code.own_code import is_own_module

_SAMPLES_READ: Final = 16
"""Number of evenly spaced samples that are read to find the files of a data set."""

_QUEUE_WAIT: Final = "a place in the queue, which is full"
_QUEUE_POLL_S: Final = 2.0

_RUNNING_SOURCE: Final[dict[Path, bytes]] = {}
"""``ScriptUse.running_source``. Like ``sys.modules``, it belongs to the process."""


class EarlierTrainings(NamedTuple):
    """``ScriptSession.earlier_trainings``, and the ids of the parameters that they have trained."""

    generator_states: Sequence[bytes]
    parameters: Container[int]


@dataclass(frozen=True, slots=True)
class PackedJob:
    """A job's files, and the other ``fields`` of its request."""

    program: PackedProgram
    fields: dict[str, Any]
    selection: ScriptSelection
    use: ScriptUse
    set_up: SetUpFiles

    def upload(self, client: ControlClient, *, is_awaited: bool = False) -> JobRequest:
        """Send the files to the daemon, and return the submission; raises GreedwError."""
        uploaded = upload_program(client, self.program, is_awaited=is_awaited)
        self.set_up.check_sent(self.program)
        return JobRequest.parse({**uploaded, **self.fields})

    def lacks_files(self, later: ScriptUse) -> bool:
        """Return whether the script has since used a file that the job would now include."""
        sent = self.selection
        paths = (os.path.join(os.sep, path) for path in _used(later) - _used(self.use))
        new = [one for one in paths if not (one.startswith(SYSTEM_DIRECTORIES) or _has(sent, one))]
        new_modules = filter(is_own_module, set(later.modules).difference(self.use.modules))
        files = (str(vars(sys.modules[name]).get("__file__")) for name in new_modules)
        new += (path for path in files if not _has(sent, path))
        return bool(new) and any(map(partial(_has, select_script_files(later)), new))


class _ScriptSnapshot(NamedTuple):
    """The values at a job's first step, which the script changes while a thread packs the job."""

    summary: RecipeSummary
    order: bytes
    modules: frozenset[str]
    use: ScriptUse
    start: Path | None


class JobDraft(NamedTuple):
    """A job that needs none of the script's objects any more, so that a thread can pack it."""

    pack: Callable[[], PackedJob]
    """Selects the files and the packages, which can take minutes; raises GreedwError."""

    unrecorded: Callable[[], AbstractContextManager[None]]
    """Returns a context in which the files that a thread reads are not taken for the script's."""

    remove_start_file: Callable[[], None]
    has_start_file: bool = False

    def close(self) -> None:
        """Remove the start file."""
        self.remove_start_file()


def batch_of(recipe: Recipe) -> int:
    """Return the number of samples per step."""
    return min(recipe.orders.batch_size * recipe.settings.accumulate, recipe.orders.samples)


def print_choice_note(reply: SubmissionReply) -> None:
    """Say what the chosen mode means for the script, if anything."""
    if reply.mode_choice and reply.mode_choice.best is ModeName.LOCAL_SGD:
        print_stderr(
            "The script gets each round's mean loss, and its checkpoints have no optimizer state."
        )


class ScriptSubmission:
    """Sends a script's job, with the files that ``recorder`` has seen it use."""

    def __init__(
        self,
        directory: RunDirectory,
        invocation: Invocation,
        recorder: FileRecorder,
        clock: ScriptClock,
        earlier: EarlierTrainings,
        is_inherited: Callable[[str], bool],
        set_up: SetUpFiles,
    ) -> None:
        self.set_up: Final = set_up
        self._earlier, self._is_inherited = earlier, is_inherited
        self._directory, self._record = directory, directory.read()
        self._invocation, self._recorder, self._clock = invocation, recorder, clock

    def check_options(self) -> None:
        """Raise GreedwError for a mistake in ``--env`` or ``--with``.

        The command cannot check them: the set-up may set variables, and decides on the directories.
        """
        with self._recorder.ignoring_thread():
            self._launch_settings(Bundle("", {}), self._invocation.working_directory)
            if self._record.extra:
                try:
                    check_extra_paths(self._use(None))
                except ProgramError as error:  # the option is at fault, and not the script
                    raise DaemonError(str(error), hint=error.hint) from error

    def submit(
        self, recipe: Recipe, recipe_summary: RecipeSummary, changes: bytes
    ) -> tuple[SubmissionReply, str]:
        """Send the files, start the job, and return the reply and the digest of its program.

        Raises:
            GreedwError: the job has been refused.
        """
        with closing(self.draft(recipe, recipe_summary, changes)) as draft:
            request = self._upload(draft)
        call = SubmitTraining(request)
        contents = None
        if not request.is_repeated:
            contents = run_events.JobContents(pack(recipe_summary), request.program)
        arguments = json.dumps(call.arguments()).encode()
        # The record names the submission first, in case this process dies before the response.
        self._directory.record(run_events.SubmissionSent(arguments, contents))
        with DEVICE_TURN.released():
            with closing(WaitLine()) as wait:
                response = self._send(call, wait)
            self._clock.note_start()  # the worker may now keep the device for a whole round
        self._directory.record(run_events.SubmissionAccepted(response.job))
        print_choice_note(response)
        steps = recipe_summary.settings.steps
        print_stderr(f"Job {response.job}: {steps:,} steps of {request.batch:,} samples.")
        return response, request.program

    def draft(self, recipe: Recipe, recipe_summary: RecipeSummary, changes: bytes) -> JobDraft:
        """Take all that a job needs from the script's objects; raises GreedwError."""
        with self._recorder:
            self._read_samples(recipe)
        settings = recipe_summary.settings
        options = self._record.job_options
        if options.get("local_steps") and (obstacle := recipe.local_sgd_obstacle()):
            print_stderr(f"--local-steps is not used, and the training is exact: {obstacle}.")
            options = {n: options[n] for n in options.keys() - {"fastest", "local_steps"}}
        fields = options | {
            "program_name": self._invocation.name,
            "run": self._record.id,
            "steps": settings.steps,
            "batch": batch_of(recipe),
            "precision": settings.precision,
            "seed": recipe_summary.seed,
            # Members start a repeated job only from a saved state, which a check never has.
            "is_repeated": bool(settings.result_offset or self._record.is_check),
        }
        with ExitStack() as files:
            start = files.enter_context(self._start_file(recipe, changes))
            order = recipe.orders.record()
            snapshot = _ScriptSnapshot(
                recipe_summary, order, frozenset(sys.modules), self._use(start), start
            )
            pack_job = partial(self._pack_job, snapshot, fields)
            unrecorded = self._recorder.ignoring_thread
            return JobDraft(pack_job, unrecorded, files.pop_all().close, start is not None)

    def record_files(self) -> None:
        """Record the files that the script's first step uses."""
        self._recorder.start()

    def stop_recording(self) -> None:
        """End that record, which slows down each access to a file."""
        self._recorder.stop()

    def recorded_use(self) -> ScriptUse:
        """End that record, and return it."""
        self._recorder.stop()
        return self._use(None)

    def _pack_job(self, snapshot: _ScriptSnapshot, fields: dict[str, Any]) -> PackedJob:
        use = snapshot.use
        if use.file is not None and not self._record.program:
            # A restart needs the variables even if the selection fails, or has not ended.
            with suppress(ProgramError, DaemonError):
                self._record_variables(self._launch_settings(collect(use.file), use.working))
        selection = select_script_files(use)
        program = self.set_up.with_copies(self._pack(snapshot, selection))
        self._record_variables(program.launch)
        if not self._record.program and (
            note := program.shell_note(
                daemon_environment(self._directory.state_dir), self._is_inherited
            )
        ):
            print_stderr(f"note: {note}")
        return PackedJob(program, fields, selection, use, self.set_up)

    def _launch_settings(self, source: Bundle, root: Path) -> LaunchSettings:
        invocation = self._invocation
        read = filter(self._is_inherited, sorted(set(referenced_variables(source))))
        # A path may describe only this machine.
        shell = {name: os.environ[name] for name in read if not os.path.isabs(os.environ[name])}
        variables = [*portable_variables(shell)]
        given = map(os.fsdecode, self._record.variables)
        # A launcher may have changed or removed these.
        variables += (one for one in given if one.partition("=")[0] not in START_VARIABLES)
        assigned = {**invocation.variables, **invocation.start_variables}
        variables += (f"{name}={value}" for name, value in assigned.items())
        try:
            return LaunchSettings.create(source, root, invocation.arguments, variables)
        except ValueError as error:
            raise DaemonError(f"--env: {error}") from error

    def _record_variables(self, launch: LaunchSettings) -> None:
        """Stage variables for a restart, but only the names of credentials."""
        # A restart repeats the command's own assignments.
        used = *launch.inherited_variables(os.environ), *launch.variables
        names = filter(self._is_inherited, used)
        values = {name: os.environ[name] for name in names}
        secret = tuple(name for name, value in values.items() if is_secret_variable(name, value))
        public = {os.fsencode(n): os.fsencode(v) for n, v in values.items() if n not in secret}
        self._directory.stage(run_events.VariablesRead(public, secret))

    @interruptible
    def _upload(self, draft: JobDraft) -> JobRequest:
        return draft.pack().upload(start_client(self._directory), is_awaited=True)

    @interruptible
    def _send(self, call: SubmitTraining, wait: WaitLine) -> SubmissionReply:
        """Submit the job, as soon as the queue has a free place."""
        while True:
            try:
                return submit(start_client(self._directory), call)
            except DaemonError as error:
                if error.cause is not Cause.QUEUE_FULL:
                    if error.exit_code not in {Exit.NOT_RUNNING, Exit.UNREACHABLE}:
                        self._directory.record(run_events.SubmissionRejected(self._record.request))
                    if error.exit_code == Exit.INCOMPATIBLE:
                        raise JobRefusedError(
                            str(error), hint=error.hint, exit_code=error.exit_code
                        ) from error
                    raise
            if not self._directory.read().waits_for:
                wait.show(f"Waiting for {_QUEUE_WAIT} ...")
                self._directory.report_wait(_QUEUE_WAIT)
            time.sleep(_QUEUE_POLL_S)
            self._clock.add_queued(_QUEUE_POLL_S)

    def _read_samples(self, recipe: Recipe) -> None:
        with self._recorder.reading_samples(), dry_reading(recipe):
            data = recipe.dataset
            numbers = {(len(data) - 1) * n // (_SAMPLES_READ - 1) for n in range(_SAMPLES_READ)}
            for number in sorted(numbers):
                # Arbitrary samples may not fit into one batch. The training reports real errors.
                with suppress(Exception):
                    recipe.collate([data[number]])

    @contextmanager
    def _start_file(self, recipe: Recipe, changes: bytes) -> Generator[Path | None]:
        """Write a trained script's state to a temporary file among the job's files."""
        if not changes:
            yield None
            return
        path = self._invocation.working_directory / f"{START_PREFIX}{secrets.token_hex(4)}.pt"
        try:
            save_start(recipe, path, changes, self._earlier.parameters)
            yield path
        finally:
            path.unlink(missing_ok=True)

    def _pack(self, snapshot: _ScriptSnapshot, files: ScriptSelection) -> PackedProgram:
        start = snapshot.start
        record, invocation = self._record, self._invocation
        root = Path(files.layout.path_of(os.curdir))
        settings = self._launch_settings(files.imported, root)
        settings = replace(settings, started_s=record.started_s)
        declaration = read_declaration(
            invocation.file or invocation.working_directory / "__main__.py"
        )
        loaded = snapshot.modules - files.modules
        needed = script_imports(files, invocation.packages)
        packages = list_packages(
            files.imported, declaration.requirements, loaded, needed, files.distributions
        )
        bundle, data = bundle_small_files(files.bundle, files.data, files.layout)
        start_file = b"" if start is None else os.fsencode(start.relative_to(root))
        launch = ScriptLaunch.of(
            invocation,
            root,
            bundle.main,
            record.seed,
            snapshot.summary,
            start_file,
            self._earlier.generator_states,
            order=snapshot.order,
            discards_writes=not record.prefers_own_steps,
        )
        return PackedProgram(
            bundle,
            settings,
            data,
            packages,
            files.layout,
            script=pack(launch),
            start_file=os.fsdecode(start_file),
        )

    def _use(self, start: Path | None) -> ScriptUse:
        record, invocation = self._record, self._invocation
        variables = map(os.fsdecode, record.variables)
        values = (one.partition("=")[2] or os.environ.get(one, "") for one in variables)
        extra = [Path(os.fsdecode(record.directory), os.fsdecode(path)) for path in record.extra]
        resumed = invocation.working_directory / os.fsdecode(record.resume_path)
        places = () if record.hosting is None else record.hosting.places
        return ScriptUse(
            invocation.file,
            invocation.working_directory,
            invocation.search_path,
            (*invocation.arguments, *values),
            self._recorder.accesses,
            self._recorder.modules,
            extra if start is None else [*extra, start],
            resumed if record.resume_path else None,  # its state is in the start file
            tuple(invocation.variables.values()),
            running_source=_RUNNING_SOURCE,
            places=[Path(os.fsdecode(one)) for one in places],
        )


def _used(use: ScriptUse) -> frozenset[str]:
    return use.accesses.read | use.accesses.listed | use.accesses.tested


def _has(selection: ScriptSelection, path: str) -> bool:
    name = selection.layout.name_of(path)
    sent = selection.bundle.files, selection.data.sizes, selection.data.directories
    return any(name in names for names in sent)
