"""The dashboard server: its connections, its certificate and its address."""

import gzip
import socket
import ssl
import threading
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.dashboard_address import (
    dashboard_url,
    display_url,
    resolve_listen,
    secret_of,
    serving,
)
from greedw_cli.web.certificate import certificate_for
from greedw_cli.web.server import CONNECTIONS_MAX, DashboardServer
from greedw_daemon.cluster.state_dir import IDENTITY
from greedw_p2p.errors import DaemonError

LIMIT_S = 20.0
SECRET = "s" * 22


# -- the server -----------------------------------------------------------------------------------


@contextmanager
def server(certificate: Path | None = None) -> Generator[DashboardServer]:
    files = {"page.css": ("text/css", b"body {}")}
    _, place = resolve_listen("127.0.0.1:0")
    with DashboardServer(place, SECRET, lambda: b"<p>page</p>", files) as dashboard:
        if certificate is not None:
            dashboard.encrypt(certificate)
        thread = threading.Thread(target=dashboard.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield dashboard
        finally:
            dashboard.shutdown()
            thread.join(LIMIT_S)


def get(connection: HTTPConnection, path: str, **headers: str) -> tuple[HTTPResponse, bytes]:
    connection.request("GET", path, headers=headers)
    answer = connection.getresponse()
    return answer, answer.read()


def test_page_and_files_are_served_on_one_connection_only_under_the_secret_path() -> None:
    with (
        server() as dashboard,
        closing(HTTPConnection("127.0.0.1", dashboard.server_port, timeout=LIMIT_S)) as connection,
    ):
        answer, body = get(connection, f"/{SECRET}/", **{"Accept-Encoding": "gzip"})
        assert (answer.status, gzip.decompress(body)) == (200, b"<p>page</p>")
        assert "default-src 'none'" in (answer.getheader("Content-Security-Policy") or "")
        assert (answer.getheader("Referrer-Policy"), answer.getheader("Server")) == (
            "no-referrer",
            "greedw",
        )
        assert get(connection, f"/{SECRET}/page.css")[1] == b"body {}"
        answer, _ = get(connection, f"/{SECRET}")
        assert (answer.status, answer.getheader("Location")) == (308, f"{SECRET}/")
        for path in ("/", f"/{SECRET[1:]}/", "/%C3%A9/", f"/{SECRET}/../x"):
            answer, body = get(connection, path)
            assert (answer.status, b"page" in body) == (404, False)


def test_query_is_ignored_and_head_gets_the_headers_without_the_body() -> None:
    with (
        server() as dashboard,
        closing(HTTPConnection("127.0.0.1", dashboard.server_port, timeout=LIMIT_S)) as connection,
    ):
        for path, status, length in ((f"/{SECRET}/", 200, "11"), ("/", 404, "42")):
            connection.request("HEAD", path)
            answer = connection.getresponse()
            assert (answer.status, answer.getheader("Content-Length")) == (status, length)
            answer.read()
        assert get(connection, f"/{SECRET}/?x=1")[1] == b"<p>page</p>"
        assert get(connection, f"/{SECRET}?x=/")[0].status == 308
        assert get(connection, f"/?{SECRET}/")[0].status == 404


def test_idle_connections_do_not_block_others_and_the_connection_limit_holds(
    tmp_path: Path,
) -> None:
    path, fingerprint = certificate_for(tmp_path, "127.0.0.1")
    assert certificate_for(tmp_path, "127.0.0.1") == (path, fingerprint)
    assert path.stat().st_mode & 0o777 == 0o600
    context = ssl.create_default_context(cafile=str(path))
    with server(path) as dashboard:
        place = ("127.0.0.1", dashboard.server_port)
        silent = [socket.create_connection(place, LIMIT_S) for _ in range(CONNECTIONS_MAX - 1)]
        connection = HTTPSConnection(*place, timeout=LIMIT_S, context=context)
        assert get(connection, f"/{SECRET}/")[1] == b"<p>page</p>"
        with socket.create_connection(place, LIMIT_S) as one_too_many:
            assert one_too_many.recv(1) == b""
        for each in (connection, *silent):
            each.close()
    assert certificate_for(tmp_path, "desk.example")[1] != fingerprint


# -- the address ----------------------------------------------------------------------------------


def test_secret_is_stable_and_readable_only_by_its_owner(tmp_path: Path) -> None:
    with pytest.raises(DaemonError, match="there is no node in"):
        secret_of(tmp_path)
    (tmp_path / IDENTITY).touch()
    secret = secret_of(tmp_path)
    assert len(secret) == 22
    assert secret_of(tmp_path) == secret
    assert (tmp_path / "web.secret").stat().st_mode & 0o777 == 0o600


def test_url_is_available_while_serving_and_its_secret_is_hidden_from_logs(
    tmp_path: Path,
) -> None:
    address = f"http://127.0.0.1:9747/{SECRET}/"
    assert dashboard_url(tmp_path) == ""
    with serving(tmp_path, address):
        assert dashboard_url(tmp_path) == address
        assert display_url(tmp_path, is_private=True) == address
        assert SECRET not in display_url(tmp_path, is_private=False)
        with pytest.raises(DaemonError, match="is already running"), serving(tmp_path, address):
            pass
        assert dashboard_url(tmp_path) == address
    assert dashboard_url(tmp_path) == display_url(tmp_path, is_private=False) == ""


@pytest.mark.parametrize(
    ("listen", "host", "place"),
    [
        ("127.0.0.1", "127.0.0.1", ("127.0.0.1", 9747)),
        ("localhost:80", "localhost", ("127.0.0.1", 80)),
        ("[::1]:0", "::1", ("::1", 0)),
    ],
)
def test_page_listens_on_addresses_and_names(
    listen: str, host: str, place: tuple[str, int]
) -> None:
    found, (_, where) = resolve_listen(listen)
    assert found == host
    assert where == place or (listen.startswith("localhost") and where == ("::1", 80))


@pytest.mark.parametrize("listen", ["", "::1", "127.0.0.1:web", "a@b", "127.0.0.1:99999", "a/b"])
def test_invalid_address_is_rejected_with_an_example(listen: str) -> None:
    with pytest.raises(DaemonError, match="--listen takes an address") as refused:
        resolve_listen(listen)
    assert refused.value.exit_code == 2
    assert "0.0.0.0:9747" in refused.value.hint


def test_port_in_use_is_reported_with_a_hint(greedw: Callable[..., Any], tmp_path: Path) -> None:
    (tmp_path / IDENTITY).touch()
    with server() as other:
        listen = f"127.0.0.1:{other.server_port}"
        answer = greedw("web", "--listen", listen, "--state-dir", tmp_path)
    assert (answer.code, answer.out) == (1, "")
    assert f"port {other.server_port}: Address already in use" in answer.err
    assert "--listen ADDRESS:PORT" in answer.err


def test_command_prints_the_fingerprint_of_an_already_running_dashboard(
    greedw: Callable[..., Any], tmp_path: Path
) -> None:
    _, fingerprint = certificate_for(tmp_path, "192.0.2.1")
    address = f"https://192.0.2.1:9747/{SECRET}/"
    with serving(tmp_path, address):
        answer = greedw("web", "--state-dir", tmp_path)
    assert (answer.code, answer.out) == (0, f"{address}\n")
    assert fingerprint in answer.err
