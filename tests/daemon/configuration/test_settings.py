import io
import json
import logging
import os
from pathlib import Path

import pytest

from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.network.addresses import (
    DEFAULT_PORT,
    address_for_peers,
    is_loopback,
    parse_listen,
)
from greedw_daemon.system import log_setup
from greedw_p2p.config import Address
from greedw_p2p.errors import ConfigError, DaemonError

ANY = "0.0.0.0"  # noqa: S104 - parsed, not bound
ISOLATED_ENV = {"GREEDW_CONFIG": os.devnull, "GREEDW_STATE_DIR": "/nowhere"}
"""An environment that excludes this machine's settings files and state directory."""


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:0", "127.0.0.1", 0),
        ("127.0.0.1", "127.0.0.1", DEFAULT_PORT),
        ("localhost:80", "127.0.0.1", 80),
        ("[::1]:7946", "::1", 7946),
        ("[2001:DB8::0:1]:1", "2001:db8::1", 1),
        ("::1", "::1", DEFAULT_PORT),
        (" 0.0.0.0:65535 ", ANY, 65_535),
    ],
)
def test_listen_accepts_numeric_ipv4_and_ipv6_addresses(text: str, host: str, port: int) -> None:
    assert parse_listen(text, "--listen") == (host, port)


@pytest.mark.parametrize(
    "text", ["", ":7946", "example.org:7946", "127.0.0.1:65536", "127.0.0.1:-1", "127.0.0.1:http",
             "[::1", "1.2.3:80", "[::1]x:80", "127.0.0.1:\u0663"],
)  # fmt: skip
def test_listen_rejects_anything_but_a_numeric_address(text: str) -> None:
    with pytest.raises(ConfigError, match="--listen"):
        parse_listen(text, "--listen")


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("fe80::1", "is a link-local address"),
        ("fe80::1%eth0", "is a link-local address"),
        ("::ffff:127.0.0.1", "is an IPv4-mapped IPv6 address"),
        ("ff02::1", "is not an address that a machine can have"),
        ("224.0.0.1", "is not an address that a machine can have"),
        ("255.255.255.255", "is not an address that a machine can have"),
    ],
)
def test_unbindable_address_is_rejected_with_the_reason(host: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"--listen: .* {expected}"):
        parse_listen(f"[{host}]:7946" if ":" in host else host, "--listen")


@pytest.mark.parametrize("host", [ANY, "::", "192.0.2.1"])
def test_non_loopback_address_is_secure_by_default(host: str) -> None:
    listen = f"[{host}]:0" if ":" in host else f"{host}:0"
    assert not parse_settings(["--listen", listen], ISOLATED_ENV).insecure
    assert parse_settings(["--listen", listen, "--insecure"], ISOLATED_ENV).insecure
    assert parse_settings(["--listen", listen], ISOLATED_ENV | {"GREEDW_INSECURE": "1"}).insecure


def test_advertising_loopback_for_a_non_loopback_listen_address_is_rejected() -> None:
    given = ["--listen", "192.0.2.1:0", "--advertise", "127.0.0.1"]
    with pytest.raises(ConfigError, match="reachable only from this machine"):
        parse_settings(given, ISOLATED_ENV)
    parse_settings([*given, "--insecure"], ISOLATED_ENV)
    parse_settings(["--listen", "127.0.0.1:0", "--advertise", "192.0.2.1"], ISOLATED_ENV)


def test_keep_checkpoints_defaults_to_three() -> None:
    assert parse_settings([], ISOLATED_ENV).keep_checkpoints == 3
    assert parse_settings(["--keep-checkpoints", "7"], ISOLATED_ENV).keep_checkpoints == 7
    assert parse_settings([], ISOLATED_ENV | {"GREEDW_KEEP_CHECKPOINTS": "1"}).keep_checkpoints == 1


@pytest.mark.parametrize("number", ["0", "-1", "many", "1001", "\u0663"])
def test_invalid_keep_checkpoints_is_rejected(number: str) -> None:
    with pytest.raises(ConfigError, match="--keep-checkpoints"):
        parse_settings([f"--keep-checkpoints={number}"], ISOLATED_ENV)


def test_options_override_environment_and_environment_overrides_defaults() -> None:
    environment = {"GREEDW_STATE_DIR": "/srv/greedw", "GREEDW_LISTEN": "127.0.0.1:1"}
    assert parse_settings([], ISOLATED_ENV).listen == ("127.0.0.1", DEFAULT_PORT)
    given = parse_settings([], ISOLATED_ENV | environment)
    assert (given.state_dir, given.listen) == (Path("/srv/greedw"), ("127.0.0.1", 1))
    both = parse_settings(
        ["--state-dir", "/x", "--listen", "127.0.0.2:2"], ISOLATED_ENV | environment
    )
    assert (both.state_dir, both.listen) == (Path("/x"), ("127.0.0.2", 2))


@pytest.mark.parametrize(
    ("arguments", "environment"),
    [
        (["--state-dir", ""], {}),
        (["--state-dir", "~nobody9/x"], {}),
        (["--name", ""], {}),
        (["--name", "two expected"], {}),
        (["--name", "\x1b[31m"], {}),
        (["--log-format", "xml"], {}),
        (["--log-level", "loud"], {}),
        ([], {"GREEDW_INSECURE": "perhaps"}),
    ],
)
def test_invalid_setting_raises_config_error(
    arguments: list[str], environment: dict[str, str]
) -> None:
    with pytest.raises(ConfigError):
        parse_settings(arguments, ISOLATED_ENV | environment)


def test_advertised_address_defaults_to_the_listen_address() -> None:
    bound = Address("127.0.0.1", 4000)
    assert address_for_peers(bound, None) == bound
    assert address_for_peers(bound, "192.0.2.7:80") == Address("192.0.2.7", 80)
    assert address_for_peers(bound, "192.0.2.7") == Address("192.0.2.7", 4000)
    assert address_for_peers(bound, "[2001:db8::1]:0") == Address("2001:db8::1", 4000)
    assert address_for_peers(bound, "2001:db8::1") == Address("2001:db8::1", 4000)


def test_undialable_address_is_not_advertised() -> None:
    with pytest.raises(ConfigError, match="not an address that a peer can dial"):
        address_for_peers(Address("127.0.0.1", 4000), "0.0.0.0:4000")


def test_unspecified_address_is_replaced_by_an_interface_address() -> None:
    try:
        given = address_for_peers(Address(ANY, 4000), None)
    except DaemonError as error:
        assert "--advertise" in error.hint  # a machine with loopback only  # noqa: PT017
        return
    assert given.port == 4000
    assert given.host != ANY
    assert not is_loopback(given.host)


def test_log_lines_include_the_node_name_and_key_value_pairs() -> None:
    stream = io.StringIO()
    log_setup.configure(node="lab-a", log_format="text", level="info", stream=stream)
    log_setup.get_logger().info("peer lost", peer="lab-b", reason="it closed the connection")
    log_setup.get_logger().debug("not shown")
    logging.getLogger("greedw_daemon.data_plane.links").warning("attempt broken entry=%d", 7)
    first, second = stream.getvalue().splitlines()
    assert 'node=lab-a event="peer lost" peer=lab-b reason="it closed the connection"' in first
    assert 'level=warning node=lab-a event="attempt broken entry=7"' in second


def test_journal_lines_have_a_priority_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "journal").open("w+", encoding="utf-8") as stream:
        found = os.fstat(stream.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
        log_setup.configure(node="lab-a", log_format="auto", level="debug", stream=stream)
        log = log_setup.get_logger()
        for emit in (log.debug, log.info, log.warning, log.error):
            emit("a line")
        try:
            int("boom")
        except ValueError:
            log.exception("node failed")
        # Output redirected to a terminal or a file is human-readable and has no prefix.
        monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino + 1}")
        log_setup.configure(node="lab-a", log_format="auto", level="debug", stream=stream)
        log.error("a line")
        stream.seek(0)
        prefixes = [line[:3] for line in stream]
    assert prefixes == ["<7>", "<6>", "<4>", "<3>", "<3>", "tim"]


def test_json_log_lines_are_objects_that_include_the_traceback() -> None:
    stream = io.StringIO()
    log_setup.configure(node="lab-a", log_format="json", level="debug", stream=stream)
    try:
        int("boom")
    except ValueError:
        log_setup.get_logger().exception("node failed")
    line = json.loads(stream.getvalue())
    assert (line["node"], line["level"], line["event"]) == ("lab-a", "error", "node failed")
    assert "ValueError: invalid literal" in line["exception"]
