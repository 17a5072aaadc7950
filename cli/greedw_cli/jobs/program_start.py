"""Pack a program's files, arguments and variables, and upload them to the local daemon."""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Final, Self

import typer

from greedw_cli.console import print_stderr
from greedw_cli.jobs.credentials import export_credentials
from greedw_cli.jobs.data_digests import DataDigests
from greedw_cli.jobs.program_environment import interpreter_for, send_interpreter
from greedw_cli.jobs.program_reads import find_uses
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import ProvideCredentials, Upload
from greedw_daemon.control.server import BODY_BYTES_MAX
from greedw_p2p.compute.program_errors import ProgramError, format_name, format_names
from greedw_p2p.compute.shipping.bundle import Bundle, collect, digest_of, pack, read_file
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.file_access import FileAccesses
from greedw_p2p.compute.shipping.file_layout import (
    LAYOUT_FILE,
    METADATA_DIRECTORY,
    FileLayout,
    encoded,
)
from greedw_p2p.compute.shipping.file_selection import FileSelection, select_files
from greedw_p2p.compute.shipping.hosted_scripts import is_hosted
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.compute.shipping.manifest import MANIFEST_FILE, DataManifest, DataStream, Ranges
from greedw_p2p.compute.shipping.package_listing import list_packages
from greedw_p2p.compute.shipping.packages import PACKAGE_LIST_FILE, PackageList
from greedw_p2p.compute.shipping.start_variables import DEFAULT_HASH_SEED, HASH_SEED
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import SCRIPT_FILE
from greedw_p2p.limits import JOB_SOURCE_FILES_MAX, MIB
from greedw_p2p.loading.script_detection import check_source
from greedw_p2p.record import pack as pack_record
from greedw_p2p.sizes import format_size

PANEL: Final = "Your own program"
_SENT_PANEL: Final = "Files and variables to send"

BUNDLED_BYTES_MAX: Final = 1 * MIB
"""Total size of the data files that are packed with the source. Such files, like a vocabulary, stay
on the members as long as the job's checkpoints, whatever their owners' limits for data."""

_WAIT_S_PER_FILE: Final = 1e-3
_WAIT_S_PER_BYTE: Final = 1e-8
"""Additional timeout of an upload's calls. In one call, the daemon may look up all files on a cold
disk, or verify the start of a resumed file."""

_NAMED_MAX: Final = 12
_DIRECTORY_FILES_MAX: Final = 3
"""A directory with more files is summarized as one item."""

Arguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[-- ARGUMENTS]",
        show_default=False,
        description="Arguments for the program, passed in sys.argv.",
    ),
]
Extra = Annotated[
    list[Path] | None,
    typer.Option(
        "--with",
        metavar="PATH",
        exists=True,
        show_default=False,
        rich_help_panel=_SENT_PANEL,
        description=(
            "Also send this file or directory, from the script's project or the program's "
            "directory. Modules that your code imports from there, and files that it opens with "
            "Python, are sent automatically. With --ranks or --on, a directory may be anywhere. "
            "May be repeated."
        ),
    ),
]
Variables = Annotated[
    list[str] | None,
    typer.Option(
        "--env",
        metavar="NAME[=VALUE]",
        callback=export_credentials,
        show_default=False,
        rich_help_panel=_SENT_PANEL,
        description=(
            "Set an environment variable for your code, by default to this shell's value. It is "
            "sent to all machines, and stored with the job unless it is a credential. May be "
            "repeated."
        ),
    ),
]


@dataclass(frozen=True, slots=True)
class PackedProgram:
    """A program's bundle and launch settings, and the data files that travel outside the bundle."""

    bundle: Bundle
    launch: LaunchSettings
    data: FileSelection
    packages: PackageList
    layout: FileLayout
    python: str = ""
    """The interpreter in which this machine has run the program; empty for the default."""

    script: bytes = b""
    """For ``greedw run``: the content of ``SCRIPT_FILE``, which becomes the main file."""

    start_file: str = ""
    """The name of greedw's temporary file with a script's state, if there is one."""

    @classmethod
    def of(
        cls,
        path: Path,
        extra: Iterable[Path],
        arguments: Sequence[str],
        variables: Iterable[str],
        accesses: FileAccesses | None = None,
        packages: PackageList | None = None,
    ) -> Self:
        """Read a program, and select the files to send with it (``file_selection`` has the rules).

        Args:
            path: the main file.
            extra: the paths of ``--with``.
            arguments: the program's arguments.
            variables: the values of ``--env``.
            accesses: the paths that a run of the program used, from a ``FileRecorder``.
            packages: the program's packages; by default those that are installed for this process.

        Raises:
            ProgramError: the program cannot be read, or has too many files.
            typer.BadParameter: a variable cannot be passed on.
        """
        source, origin = collect(path), Path(os.path.abspath(path)).parent
        given = _launch_settings(source, origin, arguments, variables := tuple(variables))
        words = *arguments, *map(os.fsdecode, given.variables.values())
        selection = select_files(source, origin, extra, words, accesses or FileAccesses())
        layout = FileLayout(encoded({str(origin): os.curdir}))
        layout = layout.with_orders([*source.files, *selection.sizes, *selection.directories])
        bundle, data = bundle_small_files(source, selection, layout)
        packages = packages or list_packages(bundle, read_declaration(path).requirements)
        launch = _launch_settings(bundle, origin, arguments, variables)
        return cls(bundle, launch, data, packages, layout)

    @classmethod
    def from_run(
        cls,
        path: Path,
        extra: Iterable[Path],
        arguments: Sequence[str],
        variables: Iterable[str],
        state_dir: Path,
        *,
        keeps_data: bool,
    ) -> Self:
        """Like ``of``, but refuse a script, and run the program first; see ``find_uses``."""
        origin, variables = Path(os.path.abspath(path)).parent, tuple(variables)
        source, main = collect(path), origin / path.name
        check_source(source)
        launch = _launch_settings(source, origin, arguments, variables)
        python = interpreter_for(main, state_dir)
        accesses, packages = find_uses(main, launch, state_dir, python, keeps_data=keeps_data)
        program = cls.of(path, extra, arguments, variables, accesses, packages=packages)
        return replace(program, python=python)

    @property
    def origin(self) -> Path:
        """The program's directory."""
        return Path(os.fsdecode(self.launch.origin))

    @property
    def files(self) -> tuple[str, ...]:
        """The names of the user's files, the main one first."""
        others = {**self.bundle.files, **self.data.sizes}  # unlike a set, almost sorted
        others.pop(self.bundle.main, None)
        others.pop(self.start_file, None)
        own = (name for name in others if not name.startswith(METADATA_DIRECTORY))
        return tuple(filter(None, (self.bundle.main, *sorted(own))))

    def pack(self, manifest: DataManifest | None = None) -> bytes:
        """Return the bytes that members receive; raises ProgramError if they are too many."""
        files = {**self.bundle.files, PACKAGE_LIST_FILE: pack_record(self.packages)}
        files[LAYOUT_FILE] = pack_record(self.layout)
        bundle = self.launch.added_to(Bundle(self.bundle.main, files))
        if manifest is not None:
            bundle = Bundle(bundle.main, {**bundle.files, MANIFEST_FILE: pack_record(manifest)})
        if self.script:
            bundle = Bundle(SCRIPT_FILE, {**bundle.files, SCRIPT_FILE: self.script})
        return pack(bundle)

    def summary(self) -> str:
        """Return one line with the files and their total size before compression."""
        sizes = {name: len(content) for name, content in self.bundle.files.items()}
        sizes |= self.data.sizes
        shown: dict[str, int] = {}
        for top, names in _by_top_level(self.files).items():
            nbytes = sum(sizes[name] for name in names)
            if len(names) > _DIRECTORY_FILES_MAX:
                shown[f"{self._shown(top)}/ ({len(names):,} files, {format_size(nbytes)})"] = nbytes
            else:
                shown |= {self._shown(name): sizes[name] for name in names}
        main, *others = shown or ["none"]
        largest = set(sorted(others, key=lambda item: -shown[item])[: _NAMED_MAX - 1])
        more = f" and {len(others) - len(largest):,} more" if len(others) > len(largest) else ""
        total = format_size(sum(shown.values()))
        listed = ", ".join([main, *(item for item in others if item in largest)])
        return f"{listed}{more}; {total} in total"

    def _shown(self, name: str) -> str:
        """Return a name, or its original path if that is outside the program's directory."""
        path = self.layout.path_of(name)
        return format_name(name if Path(path) == self.origin / name else path)

    def shell_note(
        self,
        daemon_variables: Mapping[str, str] | None,
        is_of_shell: Callable[[str], bool] = lambda _: True,
    ) -> str:
        """Return a note on shell variables that the program reads but will not inherit."""
        referenced = filter(is_of_shell, self.launch.inherited_variables(os.environ))
        not_inherited = [
            name for name in referenced if (daemon_variables or {}).get(name) != os.environ[name]
        ]
        if not not_inherited:
            return ""
        return (
            f"{self.bundle.main or 'the script'} reads {format_names(not_inherited)}, but a job "
            f"does not inherit this shell's variables. To pass one: --env {not_inherited[0]}"
        )


def upload_program(
    client: ControlClient, program: PackedProgram, *, is_awaited: bool = True
) -> dict[str, str]:
    """List a program's files, upload them to the daemon, and return its job request fields.

    Of the data files, only those that the daemon has not stored yet are uploaded. The progress is
    shown only if the upload ``is_awaited``, and not beside a script that trains.

    Raises:
        ProgramError: a file cannot be read.
        DaemonError: the daemon cannot store the files.
    """
    packed, manifest = program.pack(), DataManifest()
    if not is_hosted():  # its user has seen the list of the whole project
        print_stderr(f"Files sent with the job: {program.summary()}")
    for note in program.data.notes:
        print_stderr(f"note: {note}")
    for warning in program.data.warnings:
        print_stderr(f"warning: {warning}")
    if program.data.sizes or program.data.directories:
        manifest = _create_manifest(program, is_awaited=is_awaited)
        packed = program.pack(manifest)
    path_of = program.layout.file_paths()
    digest = upload_packed(client, packed, manifest, path_of, is_awaited=is_awaited)
    send_interpreter(client, digest, program.python or sys.executable)
    if credentials := program.launch.credentials:
        client.send(ProvideCredentials(digest, credentials))
    return {"kind": PROGRAM, "program": digest, "program_name": program.bundle.main}


def upload_packed(
    client: ControlClient,
    packed: bytes,
    manifest: DataManifest,
    path_of: Callable[[str], str],
    *,
    is_awaited: bool = True,
    has_workers: bool = True,
) -> str:
    """Upload a packed program with its missing data, as above, and return its digest."""
    if manifest.files:
        largest = max(file.content.nbytes for file in manifest.files)
        wait_s = len(manifest.files) * _WAIT_S_PER_FILE + largest * _WAIT_S_PER_BYTE
        client = client.with_longer_timeout(round(wait_s))
    digest = digest_of(packed).hex()
    missing: Ranges = ()
    for start in range(0, len(packed), BODY_BYTES_MAX):
        body = packed[start : start + BODY_BYTES_MAX]
        upload = Upload(digest, len(packed), start, body, is_hosted(), not has_workers)
        missing = client.send(upload).missing
    if missing:
        progress = UploadProgress("copying the data to greedwd", sum(size for _, size in missing))
        with reporting_wait(progress.describe) if is_awaited else nullcontext():
            for body in _read_ranges(path_of, manifest, missing):
                client.send(Upload(digest, len(packed), len(packed) + progress.done_bytes, body))
                progress.add(len(body))
    return digest


def _create_manifest(program: PackedProgram, *, is_awaited: bool) -> DataManifest:
    data = program.data
    progress = UploadProgress("reading the data", sum(data.sizes.values()))
    digests = DataDigests(str(program.origin), progress.add)
    modified = (name for name in data.modified if name in data.sizes)
    with reporting_wait(progress.describe) if is_awaited else nullcontext(), closing(digests):
        return DataManifest.create(
            program.layout.file_paths(), data.sizes, data.directories, modified, digests.content_of
        )


@dataclass(slots=True)
class UploadProgress:
    """One step of an upload."""

    activity: str
    nbytes: int
    done_bytes: int = 0

    def add(self, nbytes: int) -> None:
        """Count bytes as done."""
        self.done_bytes += nbytes

    def describe(self) -> str:
        """Describe the progress."""
        percent = min(100, 100 * self.done_bytes // max(self.nbytes, 1))
        return f"{self.activity}: {percent} % of {format_size(self.nbytes)}"


def _read_ranges(
    path_of: Callable[[str], str], manifest: DataManifest, ranges: Ranges
) -> Iterator[bytes]:
    """Yield the bytes of ranges of the data stream, in parts that fit into a control call."""
    stream = DataStream(
        (os.fsencode(path_of(os.fsdecode(name))), 0, content.nbytes)
        for content, name in manifest.first_paths().items()
    )
    wanted = DataStream((stream, start, nbytes) for start, nbytes in ranges)
    for start in range(0, wanted.nbytes, BODY_BYTES_MAX):
        try:
            yield wanted.read(start, BODY_BYTES_MAX)
        except OSError as error:
            name = os.fsdecode(error.filename or "a file")
            raise ProgramError(f"{format_name(name)} cannot be read: {error.strerror}") from error


def _launch_settings(
    bundle: Bundle, origin: Path, arguments: Sequence[str], variables: Iterable[str]
) -> LaunchSettings:
    has_hash_seed = os.environ.get(HASH_SEED, DEFAULT_HASH_SEED) != DEFAULT_HASH_SEED
    sent = (HASH_SEED, *variables) if has_hash_seed else variables
    try:
        return LaunchSettings.create(bundle, origin, arguments, sent)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--env") from error


def bundle_small_files(
    source: Bundle, selection: FileSelection, layout: FileLayout
) -> tuple[Bundle, FileSelection]:
    """Move small data files from a selection into a bundle; raises ProgramError."""
    small = _bundled_names(selection.sizes, JOB_SOURCE_FILES_MAX - len(source.files))
    files = {name: read_file(Path(layout.path_of(name)), name) for name in small}
    sizes = {name: size for name, size in selection.sizes.items() if name not in files}
    return Bundle(source.main, {**source.files, **files}), replace(selection, sizes=sizes)


def _bundled_names(sizes: Mapping[str, int], files_max: int) -> list[str]:
    """Return the files of the smallest top-level items that fit into a bundle together."""
    bundled: list[str] = []
    free_bytes, items = BUNDLED_BYTES_MAX, _by_top_level(sizes).values()
    for nbytes, names in sorted((sum(sizes[name] for name in item), item) for item in items):
        if nbytes <= free_bytes and len(bundled) + len(names) <= files_max:
            bundled += names
            free_bytes -= nbytes
    return bundled


def _by_top_level(names: Iterable[str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(name.partition("/")[0], []).append(name)
    return groups


def reject_program_options(target: str, **given: object) -> None:
    """Reject options that apply only to programs, because ``target`` is not a program.

    Raises:
        typer.BadParameter: one of the options is given.
    """
    for name, value in given.items():
        if value:
            option = "ARGUMENTS" if name == "arguments" else f"--{name.rstrip('_')}"
            raise typer.BadParameter(
                f"applies only to your own programs, not to {target}", param_hint=option
            )
