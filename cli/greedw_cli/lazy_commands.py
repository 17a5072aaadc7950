"""Lazily imported commands, so that ``greedw status`` does not load the JIT compiler."""

import inspect
import re
from collections import UserDict
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final

import typer
import typer.main
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from greedw_cli.completion import add_completions
from greedw_cli.loading import loading
from greedw_daemon.system.terminal_text import escape_controls
from greedw_p2p.compute import patches

_PLACEHOLDERS: Final = {"int": "N", "float": "NUMBER", "str": "TEXT"}


@dataclass(frozen=True, slots=True)
class LazyCommand:
    """A command or command group that has not been imported yet.

    ``target`` is the "module:name" of its function or ``typer.Typer`` in this package. ``panel`` is
    the heading under which the help lists it. ``summary`` is the first paragraph of its own help,
    with which a list of commands needs no import.
    """

    target: str
    panel: str | None = None
    summary: str = ""
    is_hidden: bool = False

    def load(self, name: str) -> Any:  # noqa: ANN401 - the command class varies by typer version
        """Import the command and return it, ready to run."""
        module, _, attribute = self.target.partition(":")
        with loading():
            attribute_value = getattr(import_module(f"greedw_cli.{module}"), attribute)
        if isinstance(attribute_value, typer.Typer):
            group = typer.main.get_group(attribute_value)
            group.name, group.rich_help_panel = name, self.panel
            return group
        single = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
        single.command(
            name,
            description=_unwrapped_help(attribute_value),
            cls=getattr(attribute_value, "command_class", None),
            hidden=self.is_hidden,
            rich_help_panel=self.panel,
            context_settings=getattr(attribute_value, "context_settings", None),
        )(attribute_value)
        return typer.main.get_command(single)


def _unwrapped_help(function: object) -> str:
    """Return a function's docstring with each paragraph on one line, for rewrapping."""
    text = inspect.getdoc(function) or ""
    return "\n\n".join(part.replace("\n", " ") for part in text.split("\n\n"))


class _Commands(UserDict[str, Any]):
    """Commands by name, each loaded when it is looked up."""

    def __getitem__(self, name: str) -> Any:  # noqa: ANN401
        command = self.data[name]
        if isinstance(command, LazyCommand):
            command = self.data[name] = command.load(name)
            add_completions(command)
        return command


class LazyGroup(TyperGroup):
    """A group that imports only the commands that are used; subclasses list them."""

    lazy_commands: Mapping[str, LazyCommand] = {}

    def __init__(self, **settings: Any) -> None:  # noqa: ANN401
        """Create the group and register its lazy commands by name."""
        super().__init__(**settings)
        self.commands = _Commands(self.lazy_commands)

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ANN401
        """Print the help."""
        with patches.replace(self, "commands", self._summaries()):
            super().format_help(ctx, formatter)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:  # noqa: ANN401
        """Complete a command's name or an option."""
        with patches.replace(self, "commands", self._summaries()):
            return super().shell_complete(ctx, incomplete)

    def _summaries(self) -> _Commands:
        """Return stand-ins that can only be listed, for the commands that have a summary."""
        listed = {
            name: TyperCommand(name, help=one.summary, rich_help_panel=one.panel)
            for name, one in self.lazy_commands.items()
            if one.summary
        }
        return _Commands({**self.lazy_commands, **listed})

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401
        """Parse the group's own options."""
        with _escaping_usage_errors():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:  # noqa: ANN401
        """Parse the subcommand's arguments and run it."""
        with _escaping_usage_errors():
            return super().invoke(ctx)


@contextmanager
def _escaping_usage_errors() -> Generator[None]:
    """Escape control characters in errors that typer prints: they quote file names and values."""
    try:
        yield
    except Exception as error:
        # Duck typing: depending on typer's version, these errors derive from a class in click or in
        # typer.
        if format_message := getattr(error, "format_message", None):
            message = escape_controls(format_message()) + _order_hint(error)
            patches.replace(error, "format_message", lambda: message)
        raise


def _order_hint(error: Exception) -> str:
    """Return advice for an unknown option of ``greedw run``, which is usually the script's."""
    command = getattr(getattr(error, "ctx", None), "info_name", "")
    if command != "run" or type(error).__name__ != "NoSuchOption":
        return ""
    return "\nThe script's own options go after its name."


def lazy_group(commands: Mapping[str, LazyCommand]) -> type[LazyGroup]:
    """Return a group class with the given commands, listed in this order in its help."""
    return type("_Group", (LazyGroup,), {"lazy_commands": commands})


def use_plain_labels() -> None:
    """Show conventional placeholders in all help texts, where typer would print Python types.

    typer has no setting for them, and creates the ``--help`` option itself, so its methods are
    replaced. Older releases call none of these methods, and print such placeholders anyway.
    """
    for kind, name, method in (
        (TyperOption, "display_type_rich", _value_label),
        (TyperArgument, "display_type_rich", _value_label),
        (TyperArgument, "_usage_display_name", _usage_label),
    ):
        if getattr(kind, name, method) is not method:
            patches.replace(kind, name, method)


def _value_label(parameter: Any, ctx: object) -> str:  # noqa: ANN401
    is_option = parameter.param_type_name == "option"
    if is_option and (parameter.is_flag or parameter.metavar):
        return parameter.metavar or ""
    label = re.sub(r"list\[|[]<>]| range", "", parameter.display_type(ctx))
    if "|" in label:  # the choices
        return label
    return _PLACEHOLDERS.get(label, label.upper()) if is_option else ""


def _usage_label(argument: Any) -> str:  # noqa: ANN401
    label: str = argument.metavar or argument.name.upper()
    if argument.nargs != 1 and "..." not in label:
        label += "..."
    return label if argument.required or label.startswith("[") else f"[{label}]"
