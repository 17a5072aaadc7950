"""HTTP server for the dashboard and its two static files, under a secret URL path."""

import gzip
import secrets
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Final

from greedw_cli.dashboard_address import ListenAddress

CONNECTIONS_MAX: Final = 32
IDLE_S: Final = 30.0
"""A connection is closed after this much inactivity, between requests or within one."""

HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class DashboardServer(ThreadingHTTPServer):
    """Serves plain HTTP on loopback, and HTTPS on addresses that other machines can reach."""

    daemon_threads = True
    request_queue_size = CONNECTIONS_MAX

    def __init__(
        self,
        bind_address: ListenAddress,
        secret: str,
        page: Callable[[], bytes],
        files: Mapping[str, tuple[str, bytes]],
    ) -> None:
        """Bind and listen. ``files`` maps file names to (content type, content)."""
        self.address_family, address = bind_address
        self.secret = secret.encode()
        self.page = page
        self.files = files
        self._connection_slots = threading.BoundedSemaphore(CONNECTIONS_MAX)
        super().__init__(address, _Handler)

    def server_bind(self) -> None:
        """Bind without the base class's host name lookup, which can be slow."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), self.server_address[1]

    def encrypt(self, certificate: Path) -> None:
        """Enable TLS."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate)
        # Handshake in the connection's thread, so that a silent client cannot block others.
        self.socket = context.wrap_socket(
            self.socket, server_side=True, do_handshake_on_connect=False
        )

    def process_request(
        self, request: socket.socket | tuple[bytes, socket.socket], client_address: object
    ) -> None:
        """Handle a connection in a thread, or close it if ``CONNECTIONS_MAX`` are open."""
        if self._connection_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(
        self, request: socket.socket | tuple[bytes, socket.socket], client_address: object
    ) -> None:
        """Serve a connection until it closes, then release its slot."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connection_slots.release()

    def handle_error(self, request: object, client_address: object) -> None:
        """Report errors, except for client disconnects and failed TLS handshakes."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)  # type: ignore[arg-type]


class _Handler(BaseHTTPRequestHandler):
    """Handles GET and HEAD requests."""

    protocol_version = "HTTP/1.1"  # keep-alive avoids a TLS handshake per request
    timeout = IDLE_S

    def do_GET(self) -> None:
        """Check the secret in the path, and serve the page or a static file."""
        server = self.server
        assert isinstance(server, DashboardServer), (
            "only the dashboard's server creates this handler"
        )
        path, _, _ = self.path.partition("?")  # chat programs add parameters to shared links
        secret, slash, name = path[1:].partition("/")
        if not secrets.compare_digest(secret.encode(errors="replace"), server.secret):
            text = b"Open the full URL that greedw web printed."
            self._send(HTTPStatus.NOT_FOUND, "text/plain", text)
        elif not slash:
            self._send(HTTPStatus.PERMANENT_REDIRECT, "text/plain", b"", Location=f"{secret}/")
        elif name in server.files:
            self._send(HTTPStatus.OK, *server.files[name])
        elif name == "":
            self._send(HTTPStatus.OK, "text/html; charset=utf-8", server.page())
        else:
            self._send(HTTPStatus.NOT_FOUND, "text/plain", b"Not found.")

    def do_HEAD(self) -> None:
        """Send the headers of the response to GET."""
        self.do_GET()

    def _send(
        self, status: HTTPStatus, content_type: str, body: bytes, **extra_headers: str
    ) -> None:
        self.send_response(status)
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body, 5)
            self.send_header("Content-Encoding", "gzip")
        own = {"Content-Type": content_type, "Content-Length": str(len(body))}
        for name, value in (HEADERS | own | extra_headers).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - inherited name
        """Suppress the access log, because request paths contain the secret."""

    def version_string(self) -> str:
        """Return the value of the Server header."""
        return "greedw"
