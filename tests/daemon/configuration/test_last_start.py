"""A daemon restarted without options reuses the node's previous address and name."""

import os
from pathlib import Path

import pytest

from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.configuration.last_start import ADDRESS, save_last_start
from greedw_daemon.configuration.options import parse_raw_settings
from greedw_daemon.configuration.settings import read_settings
from greedw_p2p.errors import ConfigError

OTHER = 61_183
"""A user id that is not assigned on any machine."""

DEFAULT = ("127.0.0.1:7946", "default")


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("greedw_daemon.configuration.sources.SYSTEM_FILE", tmp_path / "greedw.toml")


def start(
    directory: Path, *options: str, **variables: str
) -> tuple[tuple[str, str] | None, tuple[str, str] | None]:
    """Parse and save the settings as a daemon does; return listen and advertise."""
    environment = {"GREEDW_STATE_DIR": str(directory)} | variables
    raw_settings = parse_raw_settings(options, environment)
    read_settings(raw_settings)
    StateDir.open(directory).close()
    save_last_start(directory, raw_settings, environment)
    listen, advertise = (
        None if raw is None else (raw.text, raw.origin)
        for raw in (raw_settings["listen"], raw_settings["advertise"])
    )
    return listen, advertise


def test_address_from_option_persists_until_another_address_is_given(tmp_path: Path) -> None:
    node = tmp_path / "node"
    saved = str(node / ADDRESS)
    assert start(node) == (DEFAULT, None)
    assert not (node / ADDRESS).exists()
    start(node, "--listen", "192.0.2.5:80", "--advertise", "192.0.2.7")
    for _ in range(2):
        assert start(node) == (("192.0.2.5:80", saved), ("192.0.2.7", saved))
    # The advertised address is discarded with the previous listen address.
    assert start(node, GREEDW_LISTEN="192.0.2.8")[1] is None
    assert start(node) == (("192.0.2.8", saved), None)
    assert start(node, "--listen", "127.0.0.1:7946")[0] == ("127.0.0.1:7946", "--listen")
    assert start(node) == (("127.0.0.1:7946", saved), None)


def test_address_from_default_settings_file_is_not_persisted(tmp_path: Path) -> None:
    node, file = tmp_path / "node", tmp_path / "greedw.toml"
    start(node, "--listen", "192.0.2.5", "--advertise", "192.0.2.7")
    file.write_text("listen = '192.0.2.8'", encoding="utf-8")
    assert start(node) == (("192.0.2.8", f"{file}:1"), ("192.0.2.7", str(node / ADDRESS)))
    file.unlink()
    assert start(node)[0] == DEFAULT
    # A file named only by a variable is not read without that variable, so its address is saved.
    named = tmp_path / "named.toml"
    named.write_text("listen = '192.0.2.9'", encoding="utf-8")
    start(node, GREEDW_CONFIG=str(named))
    assert start(node) == (("192.0.2.9", str(node / ADDRESS)), None)


def test_name_defaults_to_the_name_in_the_state_directory(tmp_path: Path) -> None:
    with StateDir.open(tmp_path / "node", name="attic"):
        pass
    environment = {"GREEDW_STATE_DIR": str(tmp_path / "node")}
    raw = parse_raw_settings([], environment)["name"]
    assert raw is not None
    assert (raw.text, raw.origin) == ("attic", str(tmp_path / "node" / "identity.json"))
    raw = parse_raw_settings(["--name", "cellar"], environment)["name"]
    assert raw is not None
    assert raw.text == "cellar"


def test_damaged_address_file_is_reported_and_replaced_when_an_address_is_given(
    tmp_path: Path,
) -> None:
    node = tmp_path / "node"
    start(node, "--listen", "192.0.2.5")
    (node / ADDRESS).write_bytes(b"{}")
    with pytest.raises(ConfigError, match=f"{ADDRESS} is damaged") as damaged:
        start(node)
    assert "--listen" in damaged.value.hint
    start(node, "--listen", "192.0.2.5")
    assert start(node)[0] == ("192.0.2.5", str(node / ADDRESS))


def test_failure_to_save_the_address_does_not_prevent_startup(tmp_path: Path) -> None:
    node = tmp_path / "node"
    StateDir.open(node).close()
    (node / f".{ADDRESS}.new").mkdir()  # makes the write fail, as a full disk would
    assert start(node, "--listen", "192.0.2.5")[0] == ("192.0.2.5", "--listen")
    assert start(node)[0] == DEFAULT


def test_unreadable_state_directory_of_another_user_supplies_no_settings(tmp_path: Path) -> None:
    node = tmp_path / "node"
    start(node, "--listen", "192.0.2.5")
    node.chmod(0)
    me = os.geteuid()
    os.seteuid(me or OTHER)  # root ignores the permissions
    try:
        raw_settings = parse_raw_settings([], {"GREEDW_STATE_DIR": str(node)})
    finally:
        os.seteuid(me)
    assert [raw_settings[name] and raw_settings[name].origin for name in ("listen", "name")] == [
        "default",
        None,
    ]
