"""Pack a program's files, arguments and variables for ``check`` and ``train``."""

import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Self

import typer

from greedw_p2p.programs.bundle import Bundle, collect, pack
from greedw_p2p.programs.errors import format_names
from greedw_p2p.programs.launch import LaunchSettings
from greedw_p2p.programs.packages import with_packages

PANEL: Final = "Your own program"

_NAMED_MAX: Final = 12
_DIRECTORY_FILES_MAX: Final = 3
"""A directory with more files is summarized as one item."""

Arguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[-- ARGUMENTS]",
        show_default=False,
        help="Arguments for the program, passed in sys.argv.",
    ),
]
Extra = Annotated[
    list[Path] | None,
    typer.Option(
        "--with",
        metavar="PATH",
        exists=True,
        show_default=False,
        rich_help_panel=PANEL,
        help=(
            "An extra file or directory that the program needs, inside its directory. "
            "Modules that it imports from there are included automatically."
        ),
    ),
]
Variables = Annotated[
    list[str] | None,
    typer.Option(
        "--env",
        metavar="NAME[=VALUE]",
        show_default=False,
        rich_help_panel=PANEL,
        help=(
            "Set an environment variable for the program, by default to this shell's value. It is "
            "stored with the job and sent to all members. May be repeated."
        ),
    ),
]


@dataclass(frozen=True, slots=True)
class PackedProgram:
    """A program's files, its launch settings, and the packed bytes sent to members."""

    bundle: Bundle
    launch: LaunchSettings
    packed: bytes

    @classmethod
    def of(
        cls, path: Path, extra: Iterable[Path], arguments: Sequence[str], variables: Iterable[str]
    ) -> Self:
        """Read and pack a program.

        Raises:
            ProgramError: the program cannot be read, or is too large to be sent.
            typer.BadParameter: a variable cannot be passed on.
        """
        bundle, origin = collect(path, extra), Path(os.path.abspath(path)).parent
        try:
            launch = LaunchSettings.create(bundle, origin, arguments, variables)
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--env") from error
        return cls(bundle, launch, pack(launch.added_to(with_packages(bundle))))

    @property
    def files(self) -> tuple[str, ...]:
        """The names of the user's files, the main one first."""
        return self.bundle.main, *sorted(set(self.bundle.files) - {self.bundle.main})

    @property
    def summary(self) -> str:
        """A one-line summary of the files."""
        top_level_counts = Counter(name.partition("/")[0] for name in self.files)
        shown: dict[str, None] = {}
        for name in self.files:
            count = top_level_counts[top := name.partition("/")[0]]
            shown[f"{top}/ ({count:,} files)" if count > _DIRECTORY_FILES_MAX else name] = None
        more = f" and {len(shown) - _NAMED_MAX:,} more" if len(shown) > _NAMED_MAX else ""
        return ", ".join(list(shown)[:_NAMED_MAX]) + more

    def shell_note(self, daemon_variables: Mapping[str, str] | None) -> str:
        """Return a note on shell variables that the program reads but will not inherit."""
        referenced = self.launch.inherited_variables(os.environ)
        not_inherited = [
            name for name in referenced if (daemon_variables or {}).get(name) != os.environ[name]
        ]
        if not not_inherited:
            return ""
        return (
            f"{self.bundle.main} reads {format_names(not_inherited)}, but a job does not inherit "
            "this "
            "shell's "
            f"variables. To pass one: --env {not_inherited[0]}"
        )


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
