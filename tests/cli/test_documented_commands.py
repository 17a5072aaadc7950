"""Commands and options in the README and docs exist; tests/shell runs the tutorial."""

import re
import shlex
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import pytest
import typer.main

from greedw_cli.commands import app
from greedw_p2p.description.kinds import ADAM_LEARNING_RATE, DEFAULTS
from greedw_p2p.description.optimizer_settings import ADAPTIVE, WITH_MOMENTUM

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = [
    ROOT / "README.md",
    ROOT / "benchmarks" / "README.md",
    *sorted((ROOT / "docs").glob("*.md")),
]
BLOCK: Final = re.compile(r"^```[^\n]*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INLINE: Final = re.compile(r"`(greedw [^`]+)`")
TYPED: Final = re.compile(r"^(?:\w+\$ |sudo )?(greedw (?:--)?[a-z].*)$")
SEPARATOR: Final = re.compile(r"(?:;|&&)(?=[^']*(?:'[^']*'[^']*)*$)")
"""The end of a command, outside single quotes."""


def commands_of(page: Path) -> Iterator[str]:
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    for block in BLOCK.findall(text):
        for line in block.splitlines():
            if typed := TYPED.match(line):
                yield from (part.strip() for part in SEPARATOR.split(typed[1].split(" #")[0]))
    yield from INLINE.findall(BLOCK.sub("", text))


def begins_script(run, previous: str, word: str) -> bool:
    has_value = any(previous in one.opts and not one.is_flag for one in run.params)
    return not (word.startswith("--") or has_value)


def unknown_in(command: str) -> str:
    """Return the first unknown subcommand or option, or an empty string."""
    at = typer.main.get_command(app)
    for previous, word in pairwise(shlex.split(command)):
        if word == "--":  # a program's own arguments follow
            break
        is_script = at.name == "run" or (at.name == "check" and word == "train.py")
        if is_script and begins_script(at, previous, word):  # so do a script's
            break
        if word.startswith("--"):
            name = word.split("=")[0]
            if name != "--help" and not any(
                name in (*param.opts, *param.secondary_opts) for param in at.params
            ):
                return word
        elif (inside := getattr(at, "commands", None)) and word in inside:
            at = inside[word]
        elif inside and not any(param.param_type_name == "argument" for param in at.params):
            return word
    return ""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_documented_commands_and_options_exist(page: Path) -> None:
    commands = [command for command in commands_of(page) if command.startswith("greedw ")]
    assert {command: word for command in commands if (word := unknown_in(command))} == {}


def test_code_in_the_tutorial_is_that_of_the_examples() -> None:
    page = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
    blocks = dict(re.findall(r"(?ms)^```(diff)\n(.*?)^```$", page))
    ends = {
        "plain_loop.py": "".join(re.findall(r"(?m)^-(.*\n)", blocks["diff"])),
        "loop.py": "".join(re.findall(r"(?m)^\+(.*\n)", blocks["diff"])),
    }
    for name, end in ends.items():
        assert end
        assert (ROOT / "examples" / name).read_text(encoding="utf-8").endswith(end)


def test_documented_model_defaults_match_the_code() -> None:
    page = (ROOT / "docs" / "built-in-models.md").read_text(encoding="utf-8")
    cells = r" \| ".join([r"`([\w-]+)`", r"(\d+)", r"(\d+)", r"(\w+)", r"([\d.]+)", r"([\d.]*)"])
    actual = [
        (
            kind,
            str(default.epochs),
            str(default.batch),
            default.optimizer.value,
            str(ADAM_LEARNING_RATE if default.optimizer in ADAPTIVE else default.learning_rate),
            str(default.momentum) if default.optimizer in WITH_MOMENTUM else "",
        )
        for kind, default in DEFAULTS.items()
    ]
    assert re.findall(rf"(?m)^\| {cells} ?\|$", page) == actual
