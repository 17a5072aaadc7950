"""Packs the command and the project of a whole run, and uploads both to the local daemon."""

import os
import re
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_cli.jobs.data_digests import DataDigests
from greedw_cli.jobs.program_environment import send_interpreter
from greedw_cli.jobs.program_start import UploadProgress, upload_packed
from greedw_cli.scripts.command.whole import outside_paths
from greedw_cli.scripts.command.whole.command_code import CommandCode
from greedw_cli.scripts.command.whole.listed_samples import find_unsent_samples
from greedw_cli.scripts.command.whole.project_selection import ProjectSelection, is_machine_path
from greedw_cli.scripts.command.whole.sweeps import SweepNotes, task_of
from greedw_cli.scripts.command_variables import command_launch, withheld_credentials
from greedw_cli.scripts.user_command import UserCommand
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import ProvideCredentials
from greedw_daemon.control.whole_run_calls import ListedHost
from greedw_daemon.system.file_systems import directory_identity
from greedw_daemon.system.gpus import GPUS_VARIABLE
from greedw_daemon.system.standard_input import has_input
from greedw_daemon.whole_runs.hidden_entries import hidden_part, is_setting, may_be_result
from greedw_daemon.whole_runs.origin.command_text import masked_line
from greedw_daemon.whole_runs.path_lists import (
    COMMAND_FILE,
    LISTINGS_FILE,
    PATHS_FILE,
    PathKind,
    PathList,
    PathState,
    SharedTraining,
    WholeCommand,
)
from greedw_p2p.cluster.whole_runs.records import StoredBytes
from greedw_p2p.compute.program_errors import format_name, format_names
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.compute.shipping.command_data import named_paths
from greedw_p2p.compute.shipping.credentials import CredentialCheck, is_source_or_configuration
from greedw_p2p.compute.shipping.exclusions import with_options
from greedw_p2p.compute.shipping.file_access import REPOSITORIES
from greedw_p2p.compute.shipping.file_layout import encoded, is_below, is_translated, replace_prefix
from greedw_p2p.compute.shipping.ignore_rules import IGNORE_FILE, absolute_lines
from greedw_p2p.compute.shipping.imports import read_source
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.manifest import MANIFEST_FILE, DataManifest, ManifestFile
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE
from greedw_p2p.compute.shipping.project_files import is_general_directory
from greedw_p2p.compute.shipping.start_variables import START_VARIABLES
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import JobId
from greedw_p2p.record import pack
from greedw_p2p.sizes import format_size

_SMALL_PROJECT_BYTES: Final = 10**7
_LIBRARY_PREFIXES: Final = (
    "COMET_", "CUDA_LAUNCH_BLOCKING", "HF_TOKEN", "HYDRA_", "JAX_", "MLFLOW_", "MUJOCO_GL", "TF_",
    "WANDB_", "XLA_",
)  # fmt: skip
"""The variables with which libraries change their results, or the place to which they report."""


@dataclass(frozen=True, slots=True)
class WholeRunOptions:
    """The options of ``greedw run --on``."""

    on: str
    without: tuple[str, ...]
    extra: Sequence[Path]
    variables: Sequence[str]
    restarts: int
    is_detached: bool
    typed: Sequence[str]
    """The user's command, which may begin with a launcher that greedw replaces."""

    flags: tuple[str, ...] = ()
    """The value of ``WholeCommand.options``."""

    training: SharedTraining | None = None
    earlier: tuple[JobId, ...] = ()
    inherits: bool = False
    """The values for ``WholeCommand``, which are known only under the project's lock."""


class PackedRun:
    """A command with its selected files. Its methods raise OSError and GreedwError."""

    def __init__(
        self,
        command: UserCommand,
        code: CommandCode,
        project: str,
        options: WholeRunOptions,
    ) -> None:
        self._command = command
        self._code = code
        self._project = project
        self._options = options
        self._words = command.python_arguments or command.words
        self.task: Final = task_of(list(map(os.fsencode, code.scripts)), self._words)
        paths = *map(str, code.scripts), *code.imported
        self._sources = {path: read_source(path) for path in paths}
        self._configurations: list[bytes] = []
        self._new_paths: list[str] = []
        self._inherited: list[str] = []
        started_s = time.monotonic()
        listing = reporting_wait(
            lambda: f"listing the project's files, for {time.monotonic() - started_s:.0f} s"
        )
        with closing(CredentialCheck(project)) as credentials, listing:
            words = list(code.words)
            used = {*self._sources, *named_paths(words)}
            self._files = ProjectSelection(project, used, credentials)
            self._launch = self._launch_settings()
            public = self._launch.variables.keys() - self._launch.credentials
            self._add_paths([*words, *(os.fsdecode(self._launch.variables[n]) for n in public)])
            self._path_literals = self._find_path_literals()
            self._temporary = self._add_temporary_paths()

    @property
    def sizes(self) -> Mapping[str, int | None]:
        """The selected paths, with the size of each file."""
        return self._files.sizes

    @property
    def line(self) -> str:
        """The command for displays on all machines."""
        secrets = {os.fsdecode(value): name for name, value in self._launch.credentials.items()}
        return masked_line(self._options.typed, secrets)

    def check(self, hosts: Sequence[ListedHost], notes: SweepNotes) -> None:
        """List the files, and refuse a project that is incomplete or too large for other hosts."""
        self._files.check_settings(self._sources, self._options.typed)
        self._files.check_data()
        others = (host for host in hosts if not host.is_local)
        best = max(others, key=lambda host: host.device.accepted_bytes, default=None)
        if best is not None and self._files.nbytes > best.device.accepted_bytes:
            raise DaemonError(
                f"the project has {self._files.summary()}, but {best.name} accepts at most "
                f"{format_size(best.device.accepted_bytes)}",
                hint=f"List the directories that the run does not need in {IGNORE_FILE}, or raise "
                f"the limit on {best.name}: greedwd --accept-data SIZE",
                exit_code=Exit.INCOMPATIBLE,
            )
        # The results of a sweep join its project, so only a twofold size is news.
        magnitude = max(self._files.nbytes, _SMALL_PROJECT_BYTES).bit_length()
        key = f"files {magnitude} {sorted(self._files.places)} {self._options.extra}"
        notes.show(f"Files sent with the run: {self._files.summary()}", key)
        if self._code.origin:
            notes.show(f"Packages from: {self._code.origin}")
        for note in self._notes(hosts):
            notes.show(f"note: {note}")
        if self._code.scripts:
            main = os.fsdecode(self._code.scripts[0])
            if os.path.realpath(main) not in self._files.sizes and not is_machine_path(main):
                name = os.path.relpath(main)
                raise DaemonError(
                    f"{format_name(name)} is among the omitted files",
                    hint=f"add {with_options([name])}",
                )

    def upload_project(self, client: ControlClient) -> StoredBytes:
        """Store the files as they are now."""
        progress = UploadProgress("reading the project", self._files.nbytes)
        digests = DataDigests(self._project, progress.add)
        with reporting_wait(progress.describe), closing(digests):
            states = {path: PathState.read(path, digests.content_of) for path in self._files.sizes}
        with reporting_wait(lambda: f"packing the list of {len(states):,} paths"):
            sendable = {PathKind.FILE, PathKind.DIRECTORY, PathKind.LINK}
            sent = {path: state for path, state in states.items() if state.kind in sendable}
            self._add_frame(sent)
            packed, manifest, paths = _packed_list(
                PathList.of(sent.values()), self._files.listings()
            )
        is_shared = self._options.training is not None
        upload_packed(client, packed, manifest, paths.__getitem__, has_workers=is_shared)
        return StoredBytes(bundle.digest_of(packed), len(packed))

    def upload_command(self, client: ControlClient) -> StoredBytes:
        """Store the command with its packages, and give the daemon its credentials."""
        contents = {COMMAND_FILE: pack(self._describe()), **self._code.metadata}
        contents[PACKAGE_LIST_FILE] = pack(self._code.packages)
        packed = bundle.pack(self._launch.added_to(bundle.Bundle(COMMAND_FILE, contents)))
        digest = upload_packed(client, packed, DataManifest(), str)
        send_interpreter(client, digest, self._code.interpreter)
        if credentials := self._launch.credentials:
            client.send(ProvideCredentials(digest, credentials))
        return StoredBytes(bundle.digest_of(packed), len(packed))

    def _launch_settings(self) -> LaunchSettings:
        for path, size in self._files.sizes.items():
            if size and path.endswith((".yaml", ".yml")) and is_translated(path, size):
                self._configurations.append(Path(path).read_bytes())
        texts = [text for path, text in self._sources.items() if not path.endswith(".py")]
        settings = (name for name, value in os.environ.items() if not value.startswith(os.sep))
        texts += (os.fsencode(f"${n}") for n in settings if n.startswith(_LIBRARY_PREFIXES))
        sources = bundle.Bundle("", self._sources), texts + self._configurations
        root, given = Path(self._project), self._options.variables
        is_new = self._options.training is None  # a job's workers have started before its script
        launch = command_launch(*sources, root, self._words, given, is_new_process=is_new)
        unlisted = {*START_VARIABLES, *(one.partition("=")[0] for one in given)}
        self._inherited = sorted(launch.variables.keys() - unlisted)
        names = ("TERM", "NO_COLOR") if any(self._terminals()) else ()
        own = {name: os.fsencode(os.environ[name]) for name in names if name in os.environ}
        return replace(launch, variables=own | launch.variables)

    def _add_paths(self, words: Sequence[str]) -> None:
        files = self._files
        if os.getcwd() not in files.sizes:
            files.add_named(os.getcwd(), is_given=True)
        for given in self._options.extra:
            files.add_named(os.path.abspath(given), is_given=True)
        shell_directory = Path(os.path.abspath(os.environ.get("PWD", os.curdir)))
        spellings = map(str, (*reversed(shell_directory.parents), shell_directory))
        aliases = (one for one in spellings if os.path.realpath(one) in files.sizes)
        arguments = set(named_paths(self._words))
        modules = map(os.fsdecode, (*self._code.scripts, *self._code.module_paths))
        for path in (*aliases, *modules, *named_paths(words)):
            if os.path.exists(path):
                files.add_named(path, may_be_hidden=path in arguments)
            elif self._may_be_output(path) and not self._is_of_tool(path, words):
                self._new_paths.append(path)

    def _add_temporary_paths(self) -> list[str]:
        """Treat the source's temporary paths as arguments, which parallel runs do not share."""
        caches = self._unsent(one.path for one in self._path_literals if one.is_cache)
        named = self._unsent(one for one in self._literals() if one.startswith(os.sep))
        given = {*caches, *self._new_paths}
        paths = (one for one in named if self._files.is_unsent(one) and not is_below(one, given))
        places = outside_paths.temporary_places(filter(self._may_be_output, paths), self._project)
        for path in places:
            if os.path.exists(path):
                self._files.add_named(path)
            else:
                self._new_paths.append(path)
        return [path for path in places if path in self._files.sizes or path in self._new_paths]

    def _is_of_tool(self, path: str, words: Sequence[str]) -> bool:
        """Return whether a shell's word such as ``~/.netrc`` names a setting or a cache."""
        inner = path.removeprefix(os.path.join(Path.home(), ""))
        return not (may_be_result(inner) or any(path in word for word in words))

    def _may_be_output(self, path: str) -> bool:
        is_foreign = _existing_directory(path) == os.sep or is_machine_path(path)
        return not (is_foreign or self._files.is_ignored(path + os.sep))

    def _add_frame(self, states: dict[str, PathState]) -> None:
        """Add the links for other spellings, and the directories in which outputs are created."""
        links = {path for path, state in states.items() if state.kind is PathKind.LINK}
        for alias, real in sorted(self._files.aliases.items()):
            if not is_below(alias, links):
                links.add(alias)
                states[alias] = PathState(
                    os.fsencode(alias), PathKind.LINK, None, os.fsencode(real)
                )
        if self._options.training is not None:
            # An empty repository marks the project for the script's own selection of files.
            for path in (os.path.join(self._project, name) for name in REPOSITORIES):
                if os.path.lexists(path):
                    states.setdefault(path, PathState(os.fsencode(path), PathKind.DIRECTORY))
        outputs = *self._new_paths, *self._source_paths(), self._home() or os.sep
        for parent in map(_existing_directory, outputs):
            if parent != os.sep and not is_below(parent, links):
                states.setdefault(parent, PathState(os.fsencode(parent), PathKind.DIRECTORY))

    def _terminals(self) -> tuple[bool, ...]:
        if self._options.is_detached:
            return (False,)
        return tuple(map(os.isatty, (1,) if os.path.sameopenfile(1, 2) else (1, 2)))

    def _describe(self) -> WholeCommand:
        places = {path: path for path in sorted({*self._files.places, *self._files.aliases})}
        home = {os.path.expanduser("~"): "~"}
        places |= {short: path for path in places if (short := replace_prefix(path, home))}
        umask = os.umask(0o077)
        os.umask(umask)
        window = shutil.get_terminal_size()
        absolute_paths, host_paths = self._absolute_paths()
        return WholeCommand(
            project=os.fsencode(self._project),
            working=os.getcwdb(),
            is_python=bool(self._command.python_arguments),
            places=encoded(places),
            new_paths=tuple(map(os.fsencode, self._new_paths)),
            search_path=tuple(map(os.fsencode, self._code.search_path)),
            console_scripts={
                os.fsencode(n): text for n, text in self._code.console_scripts.items()
            },
            terminals=self._terminals(),
            window=(window.lines, window.columns),
            umask=umask,
            user=os.geteuid(),
            is_detached=self._options.is_detached,
            words=tuple(map(os.fsencode, self._words)),
            task=self.task,
            typed=tuple(map(os.fsencode, self._options.typed)),
            options=self._options.flags,
            training=self._options.training,
            source_paths=tuple(map(os.fsencode, self._source_paths())),
            home=os.fsencode(self._home()),
            has_input=has_input(),
            given=tuple(os.fsencode(os.path.realpath(one)) for one in self._options.extra),
            unsent_samples=tuple(find_unsent_samples(self._files.sizes, self._files.is_unsent)),
            earlier=self._options.earlier,
            inherits=self._options.inherits,
            unsent=tuple(map(os.fsencode, self._possible_inputs())),
            absolute_paths=absolute_paths,
            host_paths=host_paths,
            home_identity=directory_identity(str(Path.home())) or b"",
            temporary_paths={
                os.fsencode(path): directory_identity(os.path.dirname(path)) or b""
                for path in self._temporary
            },
            named_settings=tuple(
                map(
                    os.fsencode,
                    outside_paths.home_outputs(self._literals(), self._home(), is_setting),
                )
            ),
        )

    def _possible_inputs(self) -> list[str]:
        """Return the value of ``WholeCommand.unsent``."""
        hidden = self._files.hidden_among([*self._sources.values(), *self._configurations])
        return [*hidden, *filter(os.path.exists, self._source_paths())]

    def _literals(self) -> list[str]:
        """Return the paths in the source and the configuration that may leave the project."""
        return sorted({one.path for one in self._path_literals})

    def _find_path_literals(self) -> set[outside_paths.PathLiteral]:
        """Other JSON files than these are data, of which a project may have very many."""
        arguments = set(named_paths(self._code.words))
        settings = (
            Path(path).read_bytes()
            for path, size in self._files.sizes.items()
            if size and not path.endswith((".py", ".yaml", ".yml")) and is_translated(path, size)
            if path in arguments or is_source_or_configuration(os.path.relpath(path, self._project))
        )
        texts = *self._sources.values(), *self._configurations, *settings
        return set(outside_paths.source_literals(texts))

    def _absolute_paths(self) -> tuple[dict[bytes, bytes], tuple[bytes, ...]]:
        """Return the values of ``WholeCommand.absolute_paths`` and ``host_paths``."""
        public = self._launch.variables.keys() - self._launch.credentials
        variables = (f"{name}={os.fsdecode(self._launch.variables[name])}" for name in public)
        given = outside_paths.argument_literals([*self._code.words, *variables])
        outputs: dict[bytes, bytes] = {}
        left = {re.sub(r"/[^/]*[*?].*", "", one) for one in absolute_lines(self._project)}
        for literal, is_cache in {*self._path_literals, *given}:
            for path in self._unsent([literal]) if literal.startswith(os.sep) else ():
                directory = _existing_directory(path)
                is_unsent = self._files.is_unsent(path) and not self._files.is_ignored(
                    path + os.sep
                )
                hidden = hidden_part(path)
                if is_setting(hidden):
                    continue  # it is the host's, but the script's own write there must not pass
                is_output = is_unsent and not is_cache and may_be_result(hidden)
                if is_output and os.access(directory, os.W_OK):
                    outputs[os.fsencode(path)] = directory_identity(directory) or b""
                else:
                    left.add(path)
        return dict(sorted(outputs.items())), tuple(sorted({*map(os.fsencode, left)} - {*outputs}))

    def _home(self) -> str:
        """Return the home directory that the command gets in its copy; empty for the host's."""
        is_given = any(one.partition("=")[0] == "HOME" for one in self._options.variables)
        return "" if is_given else os.path.realpath(Path.home())

    def _source_paths(self) -> list[str]:
        """Return the unsent paths of the source that lead to the copy, and so may get results."""
        literals = [one for one in self._literals() if one.startswith(os.pardir)]
        if home := self._home():
            literals += outside_paths.home_outputs(self._literals(), home)
        return [path for path in self._unsent(literals) if self._may_be_output(path)]

    def _unsent(self, words: Iterable[str]) -> list[str]:
        own = (path for path in named_paths(words) if not is_machine_path(path))
        return [path for path in own if not is_below(os.path.realpath(path), self._files.places)]

    def _notes(self, hosts: Sequence[ListedHost]) -> Iterator[str]:
        if omitted := "; ".join(self._files.omissions()):
            yield f"not sent: {omitted}. To send one: --with PATH"
        texts = *self._sources.values(), *self._configurations
        directories = {path: _existing_directory(path) for path in self._unsent(self._literals())}
        if unsent := [
            path
            for path, directory in directories.items()
            if os.path.exists(path) or not is_general_directory(Path(directory))
        ]:
            yield (
                f"the source names paths outside the project, which are not sent: "
                f"{format_names(unsent)}. To use your own files there: --with PATH"
            )
        yield from self._code.notes
        if self._inherited:
            yield f"the run gets these variables of your shell: {', '.join(self._inherited)}"
        if names := withheld_credentials(self._launch):
            yield f"the run does not get {format_names(names)}. To pass one: --env {names[0]}"
        words = map(os.fsencode, self._code.words)
        chooses_gpu = any(GPUS_VARIABLE.encode() in one for one in (*texts, *words))
        if chooses_gpu or GPUS_VARIABLE in self._launch.variables:
            for host in [one for one in hosts if one.device.has_other_gpus][:1]:
                yield (
                    f"if the command sets {GPUS_VARIABLE}, it may take the GPU of another run on "
                    f"{host.name}. Leave that variable to greedw"
                )


def _packed_list(listed: PathList, listings: bytes) -> tuple[bytes, DataManifest, dict[str, str]]:
    """Return a project's program, its manifest, and the path for each name in that."""
    # The store's names have limits that a user's paths need not meet, and serve only messages.
    files = {f"{os.path.basename(one[0])} ({n})": one for n, one in enumerate(listed.files())}
    manifest = DataManifest(
        tuple(ManifestFile(os.fsencode(name), content) for name, (_, content) in files.items())
    )
    contents = {PATHS_FILE: pack(listed), MANIFEST_FILE: pack(manifest), LISTINGS_FILE: listings}
    packed = bundle.pack(bundle.Bundle(PATHS_FILE, contents))
    return packed, manifest, {name: path for name, (path, _) in files.items()}


def _existing_directory(path: str) -> str:
    return next(filter(os.path.isdir, (path, *map(str, Path(path).parents))))
