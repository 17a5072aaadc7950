"""The help leads with the five main commands, and shows no Python types."""

import re
import subprocess
import sys

import pytest
import typer.main

from greedw_cli.commands import app


def command_lines(command, *words):
    yield words
    for name, inner in getattr(command, "commands", {}).items():
        yield from command_lines(inner, *words, name)


def test_help_starts_with_the_five_main_commands(greedw):
    first_panel = greedw("--help").out.split("╭")[2]
    assert re.findall(r"(?m)^│ (\w+)", first_panel) == ["up", "run", "status", "stop", "down"]


@pytest.mark.slow
def test_no_help_shows_a_python_type(greedw):
    for words in command_lines(typer.main.get_command(app)):
        shown = greedw(*words, "--help")
        assert shown.code == 0
        assert re.findall(r"<[a-z]\S*|\.\.\.\]+\.\.\.", shown.out) == [], words


def test_help_shows_the_value_of_an_option(greedw):
    shown = greedw("train", "--help").out
    assert re.search(r"--epochs +N ", shown)
    assert "float32|" in shown


def test_help_of_run_groups_the_options_of_a_shared_training(greedw):
    (panel,) = (one for one in greedw("run", "--help").out.split("╭") if "─ Shared training" in one)
    options = {"--keep-every", "--fastest", "--together", "--micro-batch", "--ignore-checks"}
    assert set(re.findall(r"(?m)^│ (--[\w-]+)", panel)) == options


@pytest.mark.slow
def test_listed_summary_is_the_first_paragraph_of_the_commands_help():
    group = typer.main.get_command(app)
    for name, listed in group.lazy_commands.items():
        assert listed.summary == group.commands[name].help.partition("\n")[0], name


def test_help_imports_no_command():
    words = sys.executable, "-X", "importtime", "-m", "greedw_cli", "--help"
    imports = subprocess.run(words, capture_output=True, text=True, check=True).stderr
    assert "greedw_cli.commands" in imports
    assert not re.search(r"greedw_cli\.\w+\.|numpy", imports)


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["run", "jobs", "status", "stop", "resume"])
def test_everyday_command_imports_neither_the_kernels_nor_the_node(command):
    words = sys.executable, "-X", "importtime", "-m", "greedw_cli", command, "--help"
    imports = subprocess.run(words, capture_output=True, text=True, check=True).stderr
    assert re.search(r"(?m) greedw_cli\.console$", imports), "the imports are listed"
    assert not re.findall(r"(?m) (numba|greedw_p2p\.node\.core)$", imports)
