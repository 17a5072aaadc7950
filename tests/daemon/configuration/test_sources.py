"""Sources of settings: options, variables, the user's file and the system file."""

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest

from greedw_daemon.__main__ import DIE_WITH_PARENT
from greedw_daemon.configuration import settings, sources
from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.configuration.settings import (
    all_settings,
    collect_raw_settings,
    default_state_dir,
)
from greedw_daemon.configuration.sources import CONFIG_VARIABLE
from greedw_daemon.emulation.conditions import VARIABLE as LAB_VARIABLE
from greedw_daemon.harness.process import TAG_VARIABLE
from greedw_daemon.worker.process.fault import FAULT_VARIABLE
from greedw_p2p.errors import ConfigError


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """Paths of the user's and the system settings file; neither exists yet."""
    system = tmp_path / "etc" / "greedw.toml"
    system.parent.mkdir()
    monkeypatch.setattr(sources, "SYSTEM_FILE", system)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    default = replace(all_settings()["state-dir"], default=str(tmp_path / "greedw"))
    monkeypatch.setattr(settings, "all_settings", lambda: {**all_settings(), "state-dir": default})
    user = sources.user_file()
    assert user == tmp_path / "home" / "greedw" / "greedw.toml"
    user.parent.mkdir(parents=True)
    return user, system


def test_precedence_is_option_variable_user_file_system_file_default(
    files: tuple[Path, Path],
) -> None:
    user, system = files
    environment: dict[str, str] = {}
    assert parse_settings([], environment).keep_checkpoints == 3
    system.write_text("keep-checkpoints = 4\nlog-level = 'debug'\n", encoding="utf-8")
    assert parse_settings([], environment).keep_checkpoints == 4
    user.write_text("keep-checkpoints = 5\n", encoding="utf-8")
    assert parse_settings([], environment).keep_checkpoints == 5
    environment["GREEDW_KEEP_CHECKPOINTS"] = "6"
    assert parse_settings([], environment).keep_checkpoints == 6
    both = parse_settings(["--keep-checkpoints", "7"], environment)
    assert (both.keep_checkpoints, both.log_level) == (7, "debug")


def test_every_setting_has_an_origin(files: tuple[Path, Path]) -> None:
    user, system = files
    system.write_text("# ours\n\ninsecure = true\nname = 'attic'\n", encoding="utf-8")
    user.write_text("'name' = 'cellar'\n", encoding="utf-8")
    raw_settings = collect_raw_settings({"listen": "::"}, {"GREEDW_LOG_LEVEL": "error"})
    origins = {name: None if raw is None else raw.origin for name, raw in raw_settings.items()}
    assert raw_settings.keys() == all_settings().keys()
    assert (
        origins.items()
        >= {
            "state-dir": "default",
            "listen": "--listen",
            "advertise": None,
            "insecure": f"{system}:3",
            "name": f"{user}:1",
            "log-format": "default",
            "log-level": "GREEDW_LOG_LEVEL",
        }.items()
    )


def test_explicit_settings_file_must_exist_and_is_the_only_one_read(
    files: tuple[Path, Path],
) -> None:
    user, _ = files
    user.write_text("log-level = 'debug'", encoding="utf-8")
    other = user.with_name("other.toml")
    with pytest.raises(ConfigError, match=r"other.toml cannot be read: No such file"):
        parse_settings([], {"GREEDW_CONFIG": str(other)})
    other.write_text("name = 'b'", encoding="utf-8")
    found = parse_settings([], {"GREEDW_CONFIG": str(other)})
    assert (found.name, found.log_level) == ("b", "info")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\nlistn = 'x'", ":2: unknown key 'listn'; did you mean 'listen'?"),
        ("state_dir = '/x'", ":1: unknown key 'state_dir'; did you mean 'state-dir'?"),
        ("[daemon]\nlisten = '::1'", ":1: unknown key 'daemon'; valid keys: state-dir, listen, "),
        ("qqq = 1", ":1: unknown key 'qqq'; valid keys: "),
        ("\nlisten = ?", " is not valid TOML: Invalid value (at line 2, column 10)"),
        ("\nkeep-checkpoints = 0", ":2: keep-checkpoints '0' is not an integer from 1 to 1000"),
        ("threads = 'all'", ":1: threads 'all' is not an integer from 1 to 256 or auto"),
        ("listen = ['::1']", ":1: listen takes a string, a number, true or false"),
        ("listen = '1.2.3'", ":1: listen takes a numeric address or a name, and a port, not '1.2"),
        ("advertise = '1.2.3'", ":1: advertise takes a numeric address"),
        ("state-dir = ''", ":1: state-dir is empty"),
        (
            "state-dir = '~nobody9/x'",
            ":1: state-dir '~nobody9/x' starts with a home directory that",
        ),
        ("insecure = 1", ":1: insecure takes true or false, not 1"),
        ("insecure = 'yes'", ":1: insecure takes true or false, not 'yes'"),
    ],
)
def test_settings_file_error_is_reported_with_its_line_number(
    files: tuple[Path, Path], text: str, expected: str
) -> None:
    user, _ = files
    user.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=re.escape(f"{user}{expected}")):
        parse_settings([], {})


def test_relative_state_directory_is_resolved_against_the_settings_file(
    files: tuple[Path, Path],
) -> None:
    user, _ = files
    assert default_state_dir({}).name == "greedw"
    user.write_text("state-dir = 'node'", encoding="utf-8")
    assert default_state_dir({}) == user.parent / "node"
    assert default_state_dir({"GREEDW_STATE_DIR": "/srv/node"}) == Path("/srv/node")


def test_unknown_variable_is_reported_with_a_suggestion() -> None:
    environment = {
        "GREEDW_NMAE": "attic", "GREEDW_PORT_7946_TCP": "tcp://10.0.0.1", "GREEDW_EMPTY": "",
        "GREEDW_NAME": "attic", "GREEDW_CONFIG": os.devnull, "HOME": "/root",
    }  # fmt: skip
    assert list(sources.unknown_variables(list(all_settings()), environment)) == [
        "there is no setting for the variable GREEDW_NMAE; did you mean GREEDW_NAME?",
        "there is no setting for the variable GREEDW_PORT_7946_TCP",
    ]


def test_internal_variables_are_not_reported_as_unknown() -> None:
    used = {
        CONFIG_VARIABLE, DIE_WITH_PARENT, LAB_VARIABLE, FAULT_VARIABLE, TAG_VARIABLE,
    }  # fmt: skip
    environment = dict.fromkeys(used, "1")
    assert list(sources.unknown_variables(list(all_settings()), environment)) == []


def test_inaccessible_home_directory_supplies_no_settings_file(
    files: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Path) -> bool:
        raise PermissionError

    monkeypatch.setattr(Path, "exists", refuse)
    del files
    assert sources.settings_files({}) == []
