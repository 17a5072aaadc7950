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

from greedw_cli import figures
from greedw_cli.console import explain, print_line
from greedw_cli.daemon import StateDir, chosen_state_dir
from greedw_cli.page_place import DEFAULT_PORT, Place, resolved, secret_of, served_at, serving
from greedw_cli.web.certificate import certificate_for, fingerprint_in
from greedw_cli.web.sentences import about
from greedw_cli.web.server import PageServer
from greedw_cli.web.view import PageView
from greedw_daemon.control.client import ControlClient
from greedw_p2p.errors import DaemonError, Exit

KINDS: Final = {"page.css": "text/css", "page.js": "text/javascript"}

FRESH_S: Final = 1.0
"""Cache lifetime of the rendered page. The daemon is queried only when a request misses the cache.
"""

NEAR_S: Final = 20 * 3600.0
"""Times within this distance of the present are shown without a day."""

WEEK_S: Final = 6 * 86_400.0
"""Times within this distance of the present are shown with a weekday instead of a date."""

ANSWER_S: Final = 5.0
"""Timeout for daemon calls, after which the dashboard reports the daemon as unresponsive."""


def web(
    context: typer.Context,
    *,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS[:PORT]",
            show_default=False,
            help=(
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
    where = chosen_state_dir(context, state_dir)
    if listen is None and (address := served_at(where)):
        _tell(address, fingerprint_in(where))
        explain("The dashboard is already running at this URL.")
        return
    _refuse_root(where)
    secret = secret_of(where)
    page = Page(PageView(where, ControlClient(where, ANSWER_S, starting_s=0)))
    place = files("greedw_cli.web")
    parts = {name: (kind, place.joinpath(name).read_bytes()) for name, kind in KINDS.items()}
    host, found = resolved(listen or "127.0.0.1")
    with _server(found, secret, page, parts) as server:
        port = server.server_port
        is_open, fingerprint = not ip_address(found[1][0]).is_loopback, ""
        if is_open:
            certificate, fingerprint = certificate_for(where, host)
            server.encrypt(certificate)
        shown = f"[{host}]" if ":" in host else host
        address = f"http{'s' * is_open}://{shown}:{port}/{secret}/"
        with serving(where, address):
            _tell(address, fingerprint)
            try:
                server.serve_forever()
            except KeyboardInterrupt:
                raise typer.Exit(Exit.INTERRUPTED) from None


def _tell(address: str, fingerprint: str) -> None:
    """Print the URL. For HTTPS, add the certificate fingerprint and, on a terminal, a QR code."""
    print_line(address)
    if not address.startswith("https:"):
        return
    if sys.stdout.isatty():
        segno.make(address, error="l").terminal(compact=True)
    explain(
        "The certificate is self-signed, so the browser will warn once. SHA-256 "
        f"fingerprint:\n{fingerprint}"
    )


class Page:
    """Renders the dashboard's HTML and caches it."""

    def __init__(self, view: PageView) -> None:
        """Load the template."""
        templates = jinja2.Environment(
            autoescape=True,  # names and reasons come from other machines
            trim_blocks=True,
            lstrip_blocks=True,
        )
        templates.filters |= {
            "about": about,
            "clock": _clock,
            "millis": figures.millis,
            "percent": figures.percent,
        }
        text = files("greedw_cli.web").joinpath("page.html").read_text(encoding="utf-8")
        self._template = templates.from_string(text)
        self._view, self._lock = view, threading.Lock()
        self._made_at_s, self._html = float("-inf"), b""

    def __call__(self) -> bytes:
        """Return the HTML, at most ``FRESH_S`` seconds old."""
        with self._lock:
            if time.monotonic() - self._made_at_s > FRESH_S:
                self._html = self._template.render(self._view.look()).encode()
                self._made_at_s = time.monotonic()
            return self._html


def _server(
    place: Place, secret: str, page: Callable[[], bytes], parts: Mapping[str, tuple[str, bytes]]
) -> PageServer:
    try:
        return PageServer(place, secret, page, parts)
    except OSError as error:
        host, port = place[1]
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


def _clock(at_s: float, grain: str = "minute") -> str:
    """Format a time in the server's time zone. The page's script replaces it with local time."""
    at = datetime.fromtimestamp(at_s).astimezone()
    if grain == "second":
        return f"{at:%H:%M:%S}"
    if grain == "day":
        return f"{at:%b %-d}"
    away_s = abs(time.time() - at_s)
    day = "" if away_s < NEAR_S else "%a " if away_s < WEEK_S else "%b %-d, "
    return f"{at:{day}%H:%M}"
