"""Submits a script's job from the user's process, at the script's first training step."""

import json
import os
import re
import secrets
import sys
import time
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import typer

from greedw_cli.console import print_stderr
from greedw_cli.isolation import daemon_environment
from greedw_cli.jobs.jobs import PREPARE_TIMEOUT_S, Submission
from greedw_cli.jobs.program_start import PackedProgram, upload_program
from greedw_cli.waiting import WaitingClient
from greedw_daemon.jobs.mode_choice import ModeName
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.jobs.queue_requests import QUEUE_FULL
from greedw_p2p.programs.bundle import collect
from greedw_p2p.programs.declared_requirements import read_declaration
from greedw_p2p.programs.file_access import FileAccesses, FileRecorder
from greedw_p2p.programs.package_listing import list_packages
from greedw_p2p.programs.scripts.outline import Outline, ScriptLaunch, save_start
from greedw_p2p.programs.scripts.recipe import Recipe
from greedw_p2p.programs.scripts.side_effects import seeded
from greedw_p2p.record import pack

_SAMPLES_READ: Final = 16
"""Number of evenly spaced samples that are read to find the files of a data set."""

_LEVELS_UP_MAX: Final = 2
_QUEUE_WAIT: Final = "a place in the queue, which is full"
_QUEUE_POLL_S: Final = 2.0


class ScriptSubmission:
    """Records the files that a script uses, and sends them with its job.

    The job's directory corresponds to the working directory, or to a parent of it if the script
    is nearby or reads a path such as ``../data``.
    """

    def __init__(self, directory: RunDirectory, script: Path) -> None:
        """Start recording."""
        self._directory, self._record, self._script = directory, directory.read(), script
        working = self._working = Path(os.fsdecode(self._record.directory))
        self._recorded = (working, *working.parents)[: _LEVELS_UP_MAX + 1][-1]
        self._recorder = FileRecorder(self._recorded)
        self._recorder.start()

    def submit(self, recipe: Recipe, outline: Outline) -> str:
        """Send the files, start the job, and return its id.

        Raises:
            GreedwError: the job has been refused.
        """
        self._read_samples(recipe)
        self._recorder.stop()
        client = WaitingClient(self._directory.state_dir, PREPARE_TIMEOUT_S)
        with self._start_file(recipe) as start:
            program = self._pack(outline, start)
            request: dict[str, object] = {**upload_program(client, program)}
        names = *program.launch.inherited_variables(os.environ), *program.launch.variables
        self._directory.update(environment={n: os.environb[n] for n in map(os.fsencode, names)})
        if note := program.shell_note(daemon_environment(self._directory.state_dir)):
            print_stderr(f"note: {note}")
        settings, orders = outline.settings, recipe.orders
        request |= {
            "program_name": self._script.name,
            "run": self._record.id,
            "steps": settings.steps,
            "batch": min(orders.batch_size * settings.accumulate, orders.samples),
            "precision": settings.precision,
            "seed": outline.seed,
            "micro_batch": self._record.micro_batch,
            "together": self._record.together,
            "without": self._record.without,
        }
        if self._record.fastest and (obstacle := recipe.local_sgd_obstacle()):
            print_stderr(f"--fastest is not used, and the training is exact: {obstacle}.")
        elif self._record.fastest:
            request |= {"fastest": True, "local_steps": self._record.local_steps}
        # The record names the submission first, in case this process dies before the response.
        self._directory.update(
            outline=pack(outline), request=json.dumps(request).encode(), program=request["program"]
        )
        response = self._send(Submission(client, "train", request), recipe)
        job, choice = str(response["job"]), response.get("local_steps")
        self._directory.update(job=job, waits_for="")
        if choice and choice["best"] == ModeName.LOCAL_SGD:
            print_stderr(
                "The script gets each round's mean loss, and its checkpoints have no optimizer "
                "state."
            )
        print_stderr(f"Job {job}: {settings.steps:,} steps of {request['batch']:,} samples.")
        return job

    def _send(self, submission: Submission, recipe: Recipe) -> dict[str, Any]:
        """Submit the job, as soon as the queue has a free place."""
        while True:
            try:
                return submission.send(can_use_fastest=lambda: not recipe.local_sgd_obstacle())
            except DaemonError as error:
                if QUEUE_FULL not in str(error):
                    if error.exit_code not in {Exit.NOT_RUNNING, Exit.UNREACHABLE}:
                        self._directory.update(request=b"")  # no job has started
                    raise
            if not self._directory.read().waits_for:
                print_stderr(f"Waiting for {_QUEUE_WAIT} ...")
                self._directory.report_wait(_QUEUE_WAIT)
            time.sleep(_QUEUE_POLL_S)

    def _read_samples(self, recipe: Recipe) -> None:
        data = recipe.loader.dataset
        with self._recorder.reading_samples(), seeded(0):
            numbers = {(len(data) - 1) * n // (_SAMPLES_READ - 1) for n in range(_SAMPLES_READ)}
            recipe.loader.collate_fn([data[number] for number in sorted(numbers)])

    @contextmanager
    def _start_file(self, recipe: Recipe) -> Generator[Path | None]:
        """Write the state of a resumed script to a temporary file among the job's files."""
        if not recipe.settings.first_step:
            yield None
            return
        path = self._working / f".greedw-start-{secrets.token_hex(4)}.pt"
        try:
            save_start(recipe, path)
            yield path
        finally:
            path.unlink(missing_ok=True)

    def _is_nearby(self, directory: Path) -> bool:
        """Return whether a directory shares a parent with the working directory, other than /."""
        common = Path(os.path.commonpath([directory, self._working]))
        return common == self._working or (
            common.is_relative_to(self._recorded) and common.parent != common
        )

    def _used_files(self) -> tuple[Path, FileAccesses]:
        """Return the directory that the members get a copy of, and the paths used in it."""
        found, arguments = self._recorder.accesses, map(os.fsdecode, self._record.command[1:])
        words = (word for argument in arguments for word in re.split("[=,]", argument) if word)
        named = {
            os.path.relpath(self._working / w, self._recorded) for w in words if w[0] != os.sep
        }
        named = {
            n for n in named if not n.startswith(os.pardir) and os.path.exists(self._recorded / n)
        }
        inputs = (
            self._recorded / n for n in (*found.read, *found.tested, *named) if not os.path.isabs(n)
        )
        files = (path.parent for path in inputs if path.is_file() or any(path.glob("[!.]*")))
        own = [self._working, *filter(self._is_nearby, [self._script.parent])]
        root = Path(os.path.commonpath([*own, *files]))

        resumed = os.fsdecode(self._record.resume_path)

        def is_sent(name: str) -> bool:
            if resumed and (self._recorded / name).is_relative_to(self._working / resumed):
                return False  # the members get this checkpoint's state in the start file
            directories = (
                [one for one in own if one.parent != one] if os.path.isabs(name) else [root]
            )
            return any(map((self._recorded / name).is_relative_to, directories))

        def rebased(names: Iterable[str]) -> frozenset[str]:
            inside = filter(is_sent, names)
            return frozenset(
                n if os.path.isabs(n) else os.path.relpath(self._recorded / n, root) for n in inside
            )

        directories = {name for name in named if (self._recorded / name).is_dir()}
        return root, FileAccesses(
            rebased(found.read),
            rebased(found.listed | directories),
            rebased(found.written),
            rebased(found.tested | named - directories),
            rebased(found.sampled),
            found.started_ns,
        )

    def _pack(self, outline: Outline, start: Path | None) -> PackedProgram:
        record, working, script = self._record, self._working, self._script
        root, accesses = self._used_files()
        extra = [Path(os.fsdecode(path)) for path in record.extra]
        try:
            program = PackedProgram.of(
                script,
                extra if start is None else [*extra, start],
                list(map(os.fsdecode, record.command[1:])),
                map(os.fsdecode, record.variables),
                accesses,
                root,
                list_packages(collect(script), read_declaration(script).requirements, sys.modules),
            )
        except typer.BadParameter as error:
            raise DaemonError(f"--env: {error.message}") from error
        launch = ScriptLaunch(
            os.fsencode(program.bundle.main),
            os.fsencode(working.relative_to(root)),
            record.seed,
            outline,
            b"" if start is None else os.fsencode(start.relative_to(root)),
        )
        return replace(program, script=pack(launch))
