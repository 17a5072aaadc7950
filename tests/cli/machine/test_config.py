import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.configuration.settings import all_settings

Run = Callable[..., Any]


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a settings file that the commands read."""
    path = tmp_path / "greedw.toml"
    path.write_text("name = 'attic'\nstate-dir = 'node'\n", encoding="utf-8")
    monkeypatch.setenv("GREEDW_CONFIG", str(path))
    return path


@pytest.mark.slow
def test_show_prints_each_setting_and_optionally_its_origin(
    file: Path, greedw: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GREEDW_LOG_LEVEL", "debug")
    plain = dict(line.split() for line in greedw("config", "show").out.splitlines())
    assert (plain["name"], plain["log-level"], plain["advertise"]) == ("attic", "debug", "-")
    lines = greedw("config", "show", "--origin").out.splitlines()
    origins = {line.split()[0]: line.split()[2] for line in lines}
    assert origins["name"] == f"{file}:1"
    assert (origins["log-level"], origins["listen"]) == ("GREEDW_LOG_LEVEL", "default")
    answer = json.loads(greedw("config", "show", "--json").out)
    assert answer["settings"]["name"] == {"value": "attic", "origin": f"{file}:1"}
    assert answer["settings"]["advertise"] == {"value": None, "origin": "default"}


def test_check_validates_the_current_settings_or_a_given_file(file: Path, greedw: Run) -> None:
    answer = greedw("config", "check")
    assert (answer.out, answer.err) == (f"The settings are valid: {file}.\n", "")
    bad = file.with_name("bad.toml")
    bad.write_text("listen = '0.0.0.0'\nadvertise = '127.0.0.1'\n", encoding="utf-8")
    answer = greedw("config", "check", bad)
    assert (answer.code, answer.out) == (1, "")
    assert "reachable only from this machine" in answer.err
    bad.write_text("listen = '192.0.2.14:7946'\n", encoding="utf-8")
    answer = greedw("config", "check", bad)
    assert answer.code == 0
    assert (
        "warning: listen: no interface of this machine currently has the address 192.0.2.14"
        in answer.err
    )
    bad.write_text("listen = '192.0.2.14'\nadvertise = '0.0.0.0:7946'\n", encoding="utf-8")
    answer = greedw("config", "check", bad)
    assert answer.code == 1
    assert "bad.toml:2: advertise 0.0.0.0:7946 is not an address that a peer can dial" in answer.err
    bad.write_text("name = 'two words'\nthreads = 0\nlisten = '?'\n", encoding="utf-8")
    errors = greedw("config", "check", bad).err
    assert [f"bad.toml:{line}: " in errors for line in (1, 2, 3)] == [True] * 3
    bad.write_text("nam = 'attic'\nthread = 2\n", encoding="utf-8")
    errors = greedw("config", "check", bad).err
    assert "did you mean 'name'?" in errors
    assert "did you mean 'threads'?" in errors


def test_commands_use_the_state_dir_from_the_settings_file(file: Path, greedw: Run) -> None:
    assert f"no daemon is running on {file.parent / 'node'}" in greedw("status").err
    answer = json.loads(greedw("paths", "--json").out)
    assert answer["paths"]["control socket"] == str(file.parent / "node" / "control.sock")
    assert greedw("paths", "--state-dir", "/srv/node").out.splitlines()[0].split()[2:] == [
        "/srv/node",
        "(not",
        "there)",
    ]


def test_invalid_settings_file_fails_commands_that_need_it(file: Path, greedw: Run) -> None:
    file.write_text("nam = 'attic'", encoding="utf-8")
    answer = greedw("status")
    assert (answer.code, answer.out) == (1, "")
    assert "unknown key 'nam'; did you mean 'name'?" in answer.err


def test_check_warns_about_an_unknown_environment_variable(
    greedw: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GREEDW_NMAE", "attic")
    answer = greedw("config", "check")
    assert (answer.code, answer.err.count("did you mean GREEDW_NAME?")) == (0, 1)


def test_check_passes_without_a_settings_file(greedw: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GREEDW_CONFIG", os.devnull)
    assert greedw("config", "check").code == 0


def test_reference_lists_every_setting_and_which_can_be_reloaded() -> None:
    text = (Path(__file__).parents[3] / "docs" / "configuration.md").read_text(encoding="utf-8")
    rows = re.findall(r"(?m)^\| `([\w-]+)`( \\\*)? \| .* \| (.*?) \| .* \|$", text)
    documented = [(name, bool(star)) for name, star, _ in rows]
    assert documented == [(name, setting.reloads) for name, setting in all_settings().items()]
    defaults = {name: default.strip("`") for name, _, default in rows}
    for name, setting in all_settings().items():
        if (
            setting.default is not None and name != "state-dir"
        ):  # its default depends on the user's home
            assert defaults[name] == setting.default
