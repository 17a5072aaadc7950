"""``greedw check`` for a program: run one round on this machine."""

import os
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line
from greedw_cli.isolation import daemon_environment, run_isolated
from greedw_cli.jobs.program_reads import program_environment
from greedw_cli.jobs.program_start import PackedProgram
from greedw_p2p.compute.shipping.bundle import unpack, write
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.errors import DataSetError
from greedw_p2p.sizes import format_size

SCHEMA: Final = 1


class DryRunRequest(msgspec.Struct, frozen=True):
    """The request for a dry run in a subprocess.

    ``path`` is a temporary copy of the program, and ``use`` holds the options to run it with.
    """

    path: str
    use: ProgramOptions
    optimizer: OptimizerKind | None


class DryRunResult(msgspec.Struct, frozen=True):
    """The result of a dry run; ``error`` is empty if the program can be trained."""

    digest: str = ""
    parameters: int = 0
    samples: int = 0
    held_out: int = 0
    round_bytes: int = 0
    memory_bytes: int = 0
    batch_ms: float = 0.0
    notes: tuple[str, ...] = ()
    error: str = ""
    hint: str = ""
    device: str = ""
    """The device of a PyTorch model, and the reason if ``auto`` selected the CPU."""


def _write_copy(program: PackedProgram, packed: bytes, directory: Path) -> Path:
    """Create a working directory in which the data files are links, and return its main file."""
    main = write(unpack(packed), directory)
    for name in {*program.data.directories, *map(os.path.dirname, program.data.sizes)}:
        (directory / name).mkdir(parents=True, exist_ok=True)
    for name in program.data.sizes:
        (directory / name).symlink_to(program.origin / name)
    return main


def _run_round(
    program: PackedProgram,
    packed: bytes,
    options: ProgramOptions,
    optimizer: OptimizerKind | None,
    state_dir: Path,
) -> DryRunResult:
    """Run a copy of the program in the daemon's environment, as a worker does."""
    daemon_variables = daemon_environment(state_dir)
    environment = program_environment(program.launch, daemon_variables)
    with tempfile.TemporaryDirectory(
        prefix="greedw-check-", ignore_cleanup_errors=True
    ) as directory:
        try:
            path = _write_copy(program, packed, Path(directory, "program", "files").resolve())
        except OSError as error:
            raise DataSetError(f"the program cannot be copied to {directory}: {error}") from error
        dry_run = DryRunRequest(str(path), options, optimizer)
        module = "greedw_cli.files.check_round"
        response = run_isolated(
            module,
            dry_run,
            state_dir=state_dir,
            environment=environment,
            python=program.python,
            variables=program.launch.variables,
        )
    result, note = (
        msgspec.json.decode(response, type=DryRunResult),
        program.shell_note(daemon_variables),
    )
    if result.error:
        raise DataSetError(result.error, hint="\n".join(filter(None, (result.hint, note))))
    return msgspec.structs.replace(result, notes=(*result.notes, note)) if note else result


def check_program(
    program: PackedProgram,
    options: ProgramOptions,
    optimizer: OptimizerKind | None,
    state_dir: Path,
    *,
    as_json: bool,
) -> None:
    """Perform a dry run of a program in a subprocess, and print the result.

    Raises:
        DataSetError: the program cannot be trained.
    """
    packed, packages = program.pack(), program.packages.imported
    result = _run_round(program, packed, options, optimizer, state_dir)
    notes = [*program.data.notes, *program.data.warnings, *result.notes]
    files = program.files
    if packages:
        notes.append(f"every machine needs {formatting.listing([str(one) for one in packages])}")
    if as_json:
        fields = {
            name: getattr(result, name)
            for name in (
                "digest",
                "parameters",
                "samples",
                "held_out",
                "round_bytes",
                "memory_bytes",
            )
        }
        if result.device:
            fields["device"] = result.device
        header: dict[str, Any] = {"schema": SCHEMA, "kind": "program"}
        print_json(header | fields | {"batch_ms": result.batch_ms, "files": files, "notes": notes})
        return
    print_line(
        f"{formatting.plural(result.parameters, 'parameter')}, "
        f"{format_size(result.round_bytes)} to"
        f" send per round; {formatting.plural(result.samples, 'sample')}, {result.held_out:,} "
        "held out"
    )
    print_line(
        f"{formatting.plural(min(options.batch, result.samples), 'sample')} take "
        f"{formatting.millis(result.batch_ms)} here; the job needs "
        f"{format_size(result.memory_bytes)} "
        "of memory on each machine"
    )
    if result.device:
        print_line(f"device: {result.device}")
    print_line(f"sent to the other machines: {program.summary()}")
    for note in notes:
        print_line(f"note: {note}")
