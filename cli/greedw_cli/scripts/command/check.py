"""``greedw check``: forecast a script, or validate and describe another file without a daemon."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import shlex
from pathlib import Path
from typing import Annotated, Any, Final, NoReturn

import typer
from msgspec.structs import replace
from typer.core import TyperCommand

from greedw_cli.console import print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_cli.files.check_program import check_program
from greedw_cli.files.file_kind import FileKind, kind_of, names_script
from greedw_cli.jobs.program_start import (
    PANEL,
    Arguments,
    Extra,
    PackedProgram,
    Variables,
    reject_program_options,
)
from greedw_p2p.data.paths import path_text
from greedw_p2p.data.stored_text import memory_error
from greedw_p2p.description.kinds import PROGRAM_DEFAULTS
from greedw_p2p.description.optimizer_settings import OptimizerKind
from greedw_p2p.description.program_settings import Precision, ProgramOptions
from greedw_p2p.errors import ConfigError, DaemonError, Exit
from greedw_p2p.loading.script_detection import ScriptError

SCHEMA: Final = 1


def check(
    context: typer.Context,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            description=(
                "A training script, followed by its own arguments. Or a table of texts, a graph, a "
                "directory of images, word vectors, node names, a file for --config, greedw.toml, "
                "a token; or a Python file that defines model(), data() and loss(model, batch)."
            ),
        ),
    ],
    arguments: Arguments = None,
    *,
    kind: Annotated[
        FileKind | None,
        typer.Option(show_default=False, description="The kind of file. Default: detect it."),
    ] = None,
    texts: Annotated[
        Path | None,
        typer.Option(
            "--for",
            metavar="FILE",
            exists=True,
            show_default=False,
            description="Texts whose vocabulary the word vectors should cover.",
        ),
    ] = None,
    extra: Extra = None,
    variables: Variables = None,
    batch: Annotated[
        int,
        typer.Option(
            ge=1,
            rich_help_panel=PANEL,
            description="Global batch size: samples per round, across all nodes.",
        ),
    ] = PROGRAM_DEFAULTS.batch,
    micro_batch: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=65_536,
            show_default=False,
            rich_help_panel=PANEL,
            description="Samples per forward and backward pass. Default: as in greedw train.",
        ),
    ] = None,
    seed: Annotated[
        int,
        typer.Option(
            ge=0,
            le=2**62 - 1,
            rich_help_panel=PANEL,
            description="Seed for the initial parameters and the sample order.",
        ),
    ] = PROGRAM_DEFAULTS.seed,
    optimizer: Annotated[
        OptimizerKind | None,
        typer.Option(
            rich_help_panel=PANEL,
            description="The optimizer, which affects memory use.",
            show_default=f"the program's optimizer(), or {PROGRAM_DEFAULTS.optimizer}",
        ),
    ] = None,
    precision: Annotated[
        Precision,
        typer.Option(
            rich_help_panel=PANEL, description="Floating-point precision for computing the loss."
        ),
    ] = Precision.FLOAT32,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Forecast a training script's time on your machines, or validate a program or a data file.

    A script is loaded on all machines as by greedw run, and a few of its steps are timed. Without a
    cluster, the forecast assumes a second, equal machine. greedw's options come before the script.

    Your own program is started as by greedw train, and runs one round on this machine. The result
    shows what would be sent, the memory and time needed, and any problems.

    Your files stay unchanged.
    """
    if not file.exists():
        _report_invalid(
            ConfigError(f"{path_text(file)} does not exist", hint="check the path"), as_json=as_json
        )
    try:
        detected = kind or (kind_of(file) if texts is None else FileKind.VECTORS)
        if detected is FileKind.SCRIPT:
            _reject_training_options(context)
            words = [str(file), *_without_separator(arguments or [])]
            _check_script(words, extra, variables, chosen_state_dir(context, state_dir), as_json)
            return
        if detected is FileKind.PROGRAM:
            directory, given = (
                chosen_state_dir(context, state_dir),
                (arguments or (), variables or ()),
            )
            program = PackedProgram.from_run(file, extra or (), *given, directory, keeps_data=False)
            options = ProgramOptions(seed, batch, micro_batch, precision)
            check_program(program, options, optimizer, directory, as_json=as_json)
            return
        reject_program_options(path_text(file), with_=extra, arguments=arguments, env=variables)
        # Imported lazily: the module loads numpy, which the check of a program does not need here.
        from greedw_cli.files.file_summary import summarize_file  # noqa: PLC0415

        summary = summarize_file(file, detected, texts)
    except ScriptError as error:
        error.hint += f". To forecast a script: greedw check --kind script {shlex.quote(str(file))}"
        _report_invalid(error, as_json=as_json)
    except (ConfigError, typer.BadParameter) as error:
        _report_invalid(error, as_json=as_json)
    except MemoryError:
        _report_invalid(memory_error(file), as_json=as_json)
    if as_json:
        header = {"schema": SCHEMA, "kind": detected.value, "digest": summary.digest}
        print_json({**header, **summary.fields, "notes": list(summary.notes)})
        return
    print_line(summary.line)
    for note in summary.notes:
        print_line(f"note: {note}")


class _CheckCommand(TyperCommand):
    """Leaves all words after a script to that script, whose options may be named like greedw's."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401 - varies by typer version
        ctx.allow_interspersed_args = False
        given: dict[str, Any] = self.make_parser(ctx).parse_args(list(args))[0]
        file, kind = given.get("file"), given.get("kind")
        if isinstance(kind, str):
            ctx.allow_interspersed_args = kind != FileKind.SCRIPT
        else:
            ctx.allow_interspersed_args = not (isinstance(file, str) and names_script(Path(file)))
        if not ctx.allow_interspersed_args and "--" not in args:
            args = _with_final_options_first(args)
        return super().parse_args(ctx, args)


check.command_class = _CheckCommand  # type: ignore[attr-defined]


def _with_final_options_first(words: list[str]) -> list[str]:
    """Accept ``--json`` and ``--state-dir`` as the last words, as for the other kinds of file."""
    end = len(words)
    while True:
        if words[end - 1] == "--json" or words[end - 1].startswith("--state-dir="):
            end -= 1
        elif end > 2 and words[end - 2] == "--state-dir":
            end -= 2
        else:
            return words[end:] + words[:end]


def _without_separator(arguments: list[str]) -> list[str]:
    return arguments[1:] if arguments[:1] == ["--"] else arguments


def _reject_training_options(context: typer.Context) -> None:
    for name in ("batch", "micro_batch", "seed", "optimizer", "precision"):
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            raise typer.BadParameter(
                "applies only to programs; a script's own options follow its name",
                param_hint=f"--{name.replace('_', '-')}",
            )


def _check_script(
    words: list[str], extra: Extra, variables: Variables, state_dir: Path, as_json: bool
) -> None:
    # Imported lazily, because the other kinds of file need no daemon.
    from greedw_cli.scripts.command.check_script import check_script  # noqa: PLC0415
    from greedw_cli.scripts.command.start import new_record  # noqa: PLC0415

    record = replace(new_record(words, state_dir, extra or (), variables or ()), is_check=True)
    report = check_script(state_dir, record)
    if as_json:
        print_json({"schema": SCHEMA, "kind": FileKind.SCRIPT.value, **report.as_object()})
        return
    for line in report.lines():
        print_line(line)


def _report_invalid(error: ConfigError | typer.BadParameter, *, as_json: bool) -> NoReturn:
    """Report why a file cannot be used, with the same exit code for every kind of error."""
    message = str(error)
    if isinstance(error, typer.BadParameter):
        prefix = "" if error.param_hint == "--config" else f"{error.param_hint}: "
        message = prefix + error.message
    hint = str(getattr(error, "hint", ""))
    if as_json:
        print_json({"schema": SCHEMA, "error": message, "hint": hint})
        raise typer.Exit(Exit.INCOMPATIBLE)
    raise DaemonError(message, hint=hint, exit_code=Exit.INCOMPATIBLE) from error
