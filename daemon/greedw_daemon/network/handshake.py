"""Handshakes: the first frames of a connection, read one at a time without read-ahead.

The bytes after a handshake belong to another reader (the control decoder or the data plane), so a
handshake reads exactly the frame that it expects and pauses reading between frames. Each buffer
given to the transport covers only the rest of that frame. This works with asyncio, uvloop and TLS.
"""

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from greedw_daemon.emulation.transport import with_emulated_link
from greedw_daemon.network.addresses import is_loopback
from greedw_p2p.config import Address
from greedw_p2p.errors import HandshakeError, PeerError
from greedw_p2p.ids import NodeId
from greedw_p2p.wire.codec import HANDSHAKE_LIMITS, decode, encode
from greedw_p2p.wire.framing import PREFIX_BYTES, Frame, FrameLimits, parse_prefix
from greedw_p2p.wire.messages import (
    Channel,
    HandshakeMessage,
    Hello,
    RefusalCode,
    Refused,
    VersionRefused,
    Welcome,
)

HANDSHAKE_TIMEOUT_S: Final = 3.0
"""Timeout for a whole handshake, from the first packet: ten round trips of 300 ms."""

TLS_SHUTDOWN_TIMEOUT_S: Final = 1.0
"""Timeout for the TLS shutdown, which a peer that is not reading never answers."""

_DRAIN_BYTES: Final = 4096
_TLS_RECORD: Final = b"\x16\x03"

_TLS_REASONS: Final = {
    "CERTIFICATE_VERIFY_FAILED": "its certificate does not belong to this cluster",
    "WRONG_VERSION_NUMBER": "it does not use TLS; was it started with --insecure?",
    "UNSUPPORTED_PROTOCOL": "it does not support TLS 1.3",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate, and no invitation is open here",
}
"""Human-readable messages for OpenSSL reason codes."""

Dial = Callable[[Address], Awaitable["HandshakeStream"]]


class RefusedError(HandshakeError):
    """The peer refused the handshake; ``code`` is the reason."""

    def __init__(self, code: RefusalCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class VersionRefusedError(RefusedError):
    """The peer refused the handshake, because it has the protocol version ``version``."""

    def __init__(self, version: int, own_version: int) -> None:
        super().__init__(RefusalCode.VERSION, _version_reason(version, own_version))
        self.version = version


class PortClosedError(PeerError):
    """The peer's host is up, but nothing listens on the port."""


class TlsClosedError(HandshakeError):
    """The peer closed the TLS connection without a reason.

    A rejected certificate, a handshake timeout and a shutdown look the same to the client.
    """

    def __init__(self) -> None:
        super().__init__(
            "the peer closed the connection during the TLS handshake. It may be busy or shutting "
            "down; if this persists, its log says whether it accepts this node as a member"
        )


class HandshakeStream(asyncio.BufferedProtocol):
    """A connection during its handshake."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._target = memoryview(bytearray(PREFIX_BYTES))
        self._filled = 0
        self._waiter: asyncio.Future[None] | None = None
        self._lost_reason: str | None = None
        self._has_read = False
        self._is_draining = False

    # -- transport callbacks -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, which immediately starts reading the first frame prefix."""
        self._transport = cast("asyncio.Transport", transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the unfilled part of the buffer, so that no extra byte is read."""
        del sizehint
        return self._target[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Pause reading as soon as the expected prefix or header is complete."""
        if self._is_draining:
            return
        self._has_read = True
        self._filled += nbytes
        if self._filled == len(self._target):
            self.transport.pause_reading()
            self._wake()

    def eof_received(self) -> bool:
        """Record the disconnection and let the transport close itself."""
        self._mark_lost("the peer closed the connection")
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """Record the disconnection, with its cause if there is one."""
        self._mark_lost(reason_of(exc) if exc is not None else "the connection was closed")

    # -- handshake interface -----------------------------------------------------------------

    @property
    def transport(self) -> asyncio.Transport:
        """The transport, available after ``connection_made``."""
        assert self._transport is not None
        return self._transport

    @property
    def peer_name(self) -> str:
        """The human-readable address of the other end."""
        name = self.transport.get_extra_info("peername")
        return f"{name[0]} port {name[1]}" if isinstance(name, tuple) else "an unknown address"

    @property
    def is_secured(self) -> bool:
        """Whether the connection uses TLS."""
        return self.transport.get_extra_info("ssl_object") is not None

    @property
    def is_local(self) -> bool:
        """Whether the other end has a loopback address."""
        name: Any = self.transport.get_extra_info("peername")
        return bool(name) and is_loopback(str(name[0]))

    @property
    def certificate(self) -> bytes:
        """The other end's certificate (DER), or empty if it presented none."""
        # Typed as Any: uvloop and asyncio both return an SSLObject, but do not declare it.
        secured: Any = self.transport.get_extra_info("ssl_object")
        return b"" if secured is None else secured.getpeercert(binary_form=True) or b""

    @property
    def node(self) -> NodeId | None:
        """The node id in the other end's certificate, or None if there is no certificate."""
        certificate = self.certificate
        if not certificate:
            return None
        # Imported lazily, because the import takes about 0.3 s and many commands do not need it.
        from greedw_daemon.security.certificates import node_of  # noqa: PLC0415

        return node_of(certificate)

    def check_identity(self, claimed: NodeId) -> None:
        """Check that the claimed node id matches the certificate.

        Raises:
            HandshakeError: the connection uses TLS, and the certificate is missing or is another
                node's.
        """
        if self.is_secured and self.node != claimed:
            shown = "no certificate" if self.node is None else f"the certificate of {self.node}"
            raise HandshakeError(f"the peer claims to be {claimed}, but has {shown}")

    async def read(self, limits: FrameLimits = HANDSHAKE_LIMITS) -> Frame:
        """Read one frame without a body. Reading is paused on return.

        Raises:
            PeerError: the frame is malformed or too large, or the connection ended.
        """
        assert limits.body_bytes_max == 0
        await self._fill()
        if bytes(self._target[:2]) == _TLS_RECORD:
            raise HandshakeError("the peer uses TLS, but this node does not: see --insecure")
        prefix = parse_prefix(bytes(self._target), limits)
        header = b""
        if prefix.header_bytes:
            self._expect(prefix.header_bytes)
            await self._fill()
            header = bytes(self._target)
        self._expect(PREFIX_BYTES)
        return Frame(prefix.kind, header, b"")

    def write(self, message: HandshakeMessage) -> None:
        """Send a frame."""
        self.transport.write(encode(message))

    async def finish(self, message: HandshakeMessage) -> None:
        """Send the last frame and close after the peer does; cancel to close immediately.

        Closing with unread bytes would make the kernel reset the connection, and the peer would
        lose the frame that explains the refusal.
        """
        try:
            self.write(message)
            if self.transport.can_write_eof():
                self.transport.write_eof()
            self._is_draining = True
            self._target, self._filled = memoryview(bytearray(_DRAIN_BYTES)), 0
            while self._lost_reason is None:
                await self._wait()
        except (OSError, RuntimeError):
            pass  # the peer has already disconnected
        finally:
            self.close()

    def detach(self, peer: str) -> asyncio.Transport:
        """Return the transport to ``peer``, with reading paused, for use by another protocol."""
        if self.transport.is_closing():
            # With TLS, uvloop would report the closure to this protocol, not to the next one.
            self._mark_lost("the connection was closed")
        if self._lost_reason is not None:
            raise HandshakeError(self._lost_reason)
        return with_emulated_link(peer, self.transport)

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    # -- internals ---------------------------------------------------------------------------

    def _expect(self, size: int) -> None:
        self._target, self._filled = memoryview(bytearray(size)), 0

    async def _fill(self) -> None:
        while self._filled < len(self._target):
            if self._lost_reason is not None:
                # A TLS rejection carries no reason, because asyncio does not send the alert.
                may_be_rejected = self.is_secured and not self._has_read
                raise TlsClosedError if may_be_rejected else HandshakeError(self._lost_reason)
            await self._wait()

    async def _wait(self) -> None:
        """Resume reading and wait until the buffer is full or the connection ends."""
        self._waiter = asyncio.get_running_loop().create_future()
        if not self.transport.is_reading():
            with contextlib.suppress(RuntimeError):  # closing: connection_lost follows
                self.transport.resume_reading()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _mark_lost(self, reason: str) -> None:
        if self._lost_reason is None:
            self._lost_reason = reason
        self._wake()


async def connect(address: Address, tls: ssl.SSLContext | None = None) -> HandshakeStream:
    """Open a plain TCP or TLS connection to a numeric address. The caller applies a timeout.

    Raises:
        PeerError: the connection fails.
    """
    loop, stream = asyncio.get_running_loop(), HandshakeStream()
    shutdown_timeout_s = None if tls is None else TLS_SHUTDOWN_TIMEOUT_S
    try:
        await loop.create_connection(
            lambda: stream,
            address.host,
            address.port,
            ssl=tls,
            ssl_shutdown_timeout=shutdown_timeout_s,
        )
    except ConnectionRefusedError as error:
        raise PortClosedError(reason_of(error)) from error
    except ConnectionResetError as error:
        raise (TlsClosedError() if tls else PeerError(reason_of(error))) from error
    except OSError as error:
        raise PeerError(reason_of(error)) from error
    return stream


async def accept_stream(
    accepted: socket.socket, tls: ssl.SSLContext | None = None
) -> HandshakeStream:
    """Start plain TCP or TLS on an accepted socket. The caller applies a timeout.

    Raises:
        PeerError: the TLS handshake fails.
    """
    loop, stream = asyncio.get_running_loop(), HandshakeStream()
    shutdown_timeout_s = None if tls is None else TLS_SHUTDOWN_TIMEOUT_S
    try:
        await loop.connect_accepted_socket(
            lambda: stream, accepted, ssl=tls, ssl_shutdown_timeout=shutdown_timeout_s
        )
    except OSError as error:
        raise PeerError(reason_of(error)) from error
    return stream


async def greet(
    address: Address,
    hello: Hello,
    timeout_s: float = HANDSHAKE_TIMEOUT_S,
    *,
    dial: Dial = connect,
) -> tuple[HandshakeStream, Welcome]:
    """Dial, send Hello and read the reply. Reading is paused on return.

    Raises:
        RefusedError: the peer refused.
        PeerError: the peer is unreachable, does not answer in time, or sends an invalid reply.
    """
    try:
        async with asyncio.timeout(timeout_s):
            stream = await dial(address)
            try:
                stream.write(hello)
                welcome = _parse_welcome(await stream.read(), hello)
                stream.check_identity(welcome.member.node)
            except BaseException:
                stream.close()
                raise
            return stream, welcome
    except TimeoutError:
        raise HandshakeError(f"no answer within {timeout_s:g} s") from None


def version_refusal(hello: Hello, own_version: int) -> Refused | VersionRefused:
    """Return the answer to a Hello of another protocol version, in a form that its sender reads."""
    if hello.channel is Channel.JOIN:
        return Refused(RefusalCode.VERSION, _version_reason(own_version, hello.version))
    return VersionRefused(own_version)


def _version_reason(refusing: int, refused: int) -> str:
    speaks = f"it speaks version {refusing} of the protocol, you speak {refused}"
    if refused < refusing:
        return f"{speaks}: upgrade greedw on your machine to the version of this one"
    return f"{speaks}: it runs an older greedw and must be upgraded"


def _parse_welcome(frame: Frame, hello: Hello) -> Welcome:
    answer = decode(frame.kind, frame.header, (Welcome, Refused, VersionRefused))
    if isinstance(answer, VersionRefused):
        raise VersionRefusedError(answer.version, hello.version)
    if isinstance(answer, Refused):
        raise RefusedError(answer.code, answer.reason)
    assert isinstance(answer, Welcome)
    return answer


def reason_of(error: BaseException) -> str:
    """Return a human-readable reason for a connection error, without error numbers."""
    if isinstance(error, ssl.SSLError) and error.reason:
        known = _TLS_REASONS.get(error.reason)
        detail = getattr(error, "verify_message", "")
        message = known or f"TLS failed: {error.reason.lower().replace('_', ' ')}"
        return f"{message} ({detail})" if detail else message
    if isinstance(error, OSError) and error.errno is not None:
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__
