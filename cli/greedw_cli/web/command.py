"""``greedw web``: serve the dashboard."""

import os
import sys
import threading
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from importlib.resources import files
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import jinja2
import segno
import typer

from greedw_cli import formatting
from greedw_cli.console import print_line, print_stderr
from greedw_cli.daemon import StateDir, chosen_state_dir
from greedw_cli.dashboard_address import (
    DEFAULT_PORT,
    ListenAddress,
    dashboard_url,
    resolve_listen,
    secret_of,
    serving,
)
from greedw_cli.web.certificate import certificate_for, fingerprint_in
from greedw_cli.web.server import DashboardServer
from greedw_cli.web.view import DashboardView
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.durations import format_duration
from greedw_p2p.errors import DaemonError, Exit

STATIC_CONTENT_TYPES: Final = {"page.css": "text/css", "page.js": "text/javascript"}

CACHE_S: Final = 1.0
"""Cache lifetime of the rendered page. The daemon is queried only when a request misses the cache.
"""

TIME_ONLY_S: Final = 20 * 3600.0
"""Times within this distance of the present are shown without a day."""

WEEKDAY_S: Final = 6 * 86_400.0
"""Times within this distance of the present are shown with a weekday instead of a date."""

CALL_TIMEOUT_S: Final = 5.0
"""Timeout for daemon calls, after which the dashboard reports the daemon as unresponsive."""


def web(
    context: typer.Context,
    *,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS[:PORT]",
            show_default=False,
            description=(
                "Address to serve the dashboard on. For access from other machines, always over "
                "HTTPS, give a network address, or 0.0.0.0 for all. Default: "
                f"127.0.0.1:{DEFAULT_PORT}."
            ),
        ),
    ] = None,
    state_dir: StateDir = None,
) -> None:
    """Serve a dashboard of training progress until Ctrl-C.

    Prints the dashboard's URL, which gives read-only access to anyone who has it.
    """
    directory = chosen_state_dir(context, state_dir)
    if listen is None and (address := dashboard_url(directory)):
        _print_url(address, fingerprint_in(directory))
        print_stderr("The dashboard is already running at this URL.")
        return
    _refuse_root(directory)
    secret = secret_of(directory)
    page = DashboardPage(
        DashboardView(directory, ControlClient(directory, CALL_TIMEOUT_S, starting_s=0))
    )
    package = files("greedw_cli.web")
    static_files = {
        name: (kind, package.joinpath(name).read_bytes())
        for name, kind in STATIC_CONTENT_TYPES.items()
    }
    host, bind_address = resolve_listen(listen or "127.0.0.1")
    with _server(bind_address, secret, page, static_files) as server:
        port = server.server_port
        is_remote, fingerprint = not ip_address(bind_address[1][0]).is_loopback, ""
        if is_remote:
            certificate, fingerprint = certificate_for(directory, host)
            server.encrypt(certificate)
        shown = f"[{host}]" if ":" in host else host
        address = f"http{'s' * is_remote}://{shown}:{port}/{secret}/"
        with serving(directory, address):
            _print_url(address, fingerprint)
            try:
                server.serve_forever()
            except KeyboardInterrupt:
                raise typer.Exit(Exit.INTERRUPTED) from None


def _print_url(address: str, fingerprint: str) -> None:
    """Print the URL. For HTTPS, add the certificate fingerprint and, on a terminal, a QR code."""
    print_line(address)
    if not address.startswith("https:"):
        return
    if sys.stdout.isatty():
        segno.make(address, error="l").terminal(compact=True)
    print_stderr(
        "The certificate is self-signed, so the browser will warn once. SHA-256 "
        f"fingerprint:\n{fingerprint}"
    )


class DashboardPage:
    """Renders the dashboard's HTML and caches it."""

    def __init__(self, view: DashboardView) -> None:
        """Load the template."""
        templates = jinja2.Environment(
            autoescape=True,  # names and reasons come from other machines
            trim_blocks=True,
            lstrip_blocks=True,
        )
        templates.filters |= {
            "about": format_duration,
            "bandwidth": formatting.bandwidth,
            "clock": _format_time,
            "millis": formatting.millis,
            "percent": formatting.percent,
        }
        text = files("greedw_cli.web").joinpath("page.html").read_text(encoding="utf-8")
        self._template = templates.from_string(text)
        self._view, self._lock = view, threading.Lock()
        self._rendered_at_s, self._html = float("-inf"), b""

    def __call__(self) -> bytes:
        """Return the HTML, at most ``CACHE_S`` seconds old."""
        with self._lock:
            if time.monotonic() - self._rendered_at_s > CACHE_S:
                self._html = self._template.render(self._view.template_context()).encode()
                self._rendered_at_s = time.monotonic()
            return self._html


def _server(
    bind_address: ListenAddress,
    secret: str,
    page: Callable[[], bytes],
    static_files: Mapping[str, tuple[str, bytes]],
) -> DashboardServer:
    try:
        return DashboardServer(bind_address, secret, page, static_files)
    except OSError as error:
        host, port = bind_address[1]
        raise DaemonError(
            f"cannot listen on {host} port {port}: {error.strerror}",
            hint=(
                "choose another address with greedw web --listen ADDRESS:PORT; port 0 picks a "
                "free port"
            ),
        ) from error


def _refuse_root(state_dir: Path) -> None:
    """Refuse to serve network clients with more privileges than the daemon has."""
    if os.geteuid() == 0 and state_dir.exists() and state_dir.stat().st_uid != 0:
        raise DaemonError(
            "refusing to serve the dashboard as root, because this node belongs to another user",
            hint="greedw service install --web serves it as that user under systemd",
            exit_code=Exit.REFUSED,
        )


def _format_time(at_s: float, resolution: str = "minute") -> str:
    """Format a time in the server's time zone. The page's script converts it to the browser's."""
    at = datetime.fromtimestamp(at_s).astimezone()
    if resolution == "second":
        return f"{at:%H:%M:%S}"
    if resolution == "day":
        return f"{at:%b %-d}"
    distance_s = abs(time.time() - at_s)
    day = "" if distance_s < TIME_ONLY_S else "%a " if distance_s < WEEKDAY_S else "%b %-d, "
    return f"{at:{day}%H:%M}"
