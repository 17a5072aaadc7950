"""``greedw check`` for a program: run one round on this machine."""

import os
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_cli import figures
from greedw_cli.apart import answer_of, daemon_environment
from greedw_cli.console import print_json, print_line
from greedw_cli.jobs.program_start import PackedProgram
from greedw_p2p.errors import DataSetError
from greedw_p2p.optim.settings import OptimizerKind
from greedw_p2p.programs.bundle import unpack, write
from greedw_p2p.programs.packages import packages_of
from greedw_p2p.programs.settings import ProgramUse

SCHEMA: Final = 1


class RoundTrial(msgspec.Struct, frozen=True):
    """The request for a trial round in a subprocess; ``path`` is the program's copy."""

    path: str
    use: ProgramUse
    optimizer: OptimizerKind


class Found(msgspec.Struct, frozen=True):
    """The result of a trial round; ``error`` is empty if the program can be trained."""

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


def _tried(
    program: PackedProgram, use: ProgramUse, optimizer: OptimizerKind, state_dir: Path
) -> Found:
    """Run a copy of the program in the daemon's environment, as a worker does."""
    daemon = environment = daemon_environment(state_dir)
    if environment is None:  # a daemon started later may lack this shell's variables
        environment = {n: v for n, v in os.environ.items() if n not in program.launch.mentioned}
    with tempfile.TemporaryDirectory(prefix="greedw-check-", ignore_cleanup_errors=True) as folder:
        try:
            path = write(unpack(program.packed), Path(folder, "program", "files").resolve())
        except OSError as error:
            raise DataSetError(f"the program cannot be copied to {folder}: {error}") from error
        trial = RoundTrial(str(path), use, optimizer)
        module = "greedw_cli.files.check_round"
        answer = answer_of(module, trial, state_dir=state_dir, environment=environment)
    found, note = msgspec.json.decode(answer, type=Found), program.shell_note(daemon)
    if found.error:
        raise DataSetError(found.error, hint="\n".join(filter(None, (found.hint, note))))
    return msgspec.structs.replace(found, notes=(*found.notes, note)) if note else found


def check_program(
    program: PackedProgram,
    use: ProgramUse,
    optimizer: OptimizerKind,
    state_dir: Path,
    *,
    as_json: bool,
) -> None:
    """Run a trial round of a program in a subprocess, and print the result.

    Raises:
        DataSetError: the program cannot be trained.
    """
    found, packages = _tried(program, use, optimizer, state_dir), packages_of(program.bundle)
    notes, files = list(found.notes), program.files
    if packages:
        notes.append(f"every member needs {figures.listing([str(one) for one in packages])}")
    if as_json:
        answer = {
            name: getattr(found, name)
            for name in (
                "digest",
                "parameters",
                "samples",
                "held_out",
                "round_bytes",
                "memory_bytes",
            )
        }
        about: dict[str, Any] = {"schema": SCHEMA, "kind": "program"}
        print_json(about | answer | {"batch_ms": found.batch_ms, "files": files, "notes": notes})
        return
    print_line(
        f"{figures.plural(found.parameters, 'parameter')}, {figures.size(found.round_bytes)} to"
        f" send per round; {figures.plural(found.samples, 'sample')}, {found.held_out:,} held out"
    )
    print_line(
        f"{figures.plural(min(use.batch, found.samples), 'sample')} take "
        f"{figures.millis(found.batch_ms)} here; the job needs {figures.size(found.memory_bytes)} "
        "of memory on each machine"
    )
    print_line(f"sent to the members: {program.summary} ({figures.size(len(program.packed))})")
    for note in notes:
        print_line(f"note: {note}")
