"""Detect what listens at an address: a greedw daemon (plain or TLS) or another program.

A failed handshake rarely gives a reason: when one end uses plain TCP and the other TLS, the
connection is simply closed. This module tries both.
"""

import asyncio
import os
from enum import Enum, auto
from typing import Final

from greedw_daemon.network.handshake import HandshakeStream, connect
from greedw_daemon.security.contexts import newcomer_context
from greedw_p2p.config import Address, Member
from greedw_p2p.errors import HandshakeError, PeerError
from greedw_p2p.ids import ClusterId, Incarnation, NodeId
from greedw_p2p.wire.codec import decode
from greedw_p2p.wire.messages import PROTOCOL_VERSION, Channel, Hello, Refused, Welcome

PROBE_TIMEOUT_S: Final = 3.0
"""Timeout for each connection attempt and reply, for both plain TCP and TLS."""

_NULL_ID: Final = "0" * 32
_PROBE_MEMBER: Final = Member(NodeId(_NULL_ID), Incarnation(1), "doctor", Address("127.0.0.1", 1))
"""Dummy sender that belongs to no cluster. A refusal of its Hello shows that a daemon listens."""


class ServiceKind(Enum):
    """The kind of service found at an address."""

    PLAIN = auto()
    """A daemon that uses plain TCP."""

    SECURED = auto()
    """A daemon that uses TLS."""

    HANGS_UP = auto()
    """A service that closes without a reply, such as a TLS daemon that is not in a cluster."""

    SILENT = auto()
    OTHER_PROGRAM = auto()
    """Another program."""


async def detect_service(address: Address) -> ServiceKind:
    """Detect the kind of service that listens at a numeric address.

    Raises:
        PeerError: the connection is not accepted.
    """
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            stream = await connect(address)
    except TimeoutError:
        raise PeerError(f"no answer within {PROBE_TIMEOUT_S:g} s") from None
    plain_result = await _probe_plain(stream)
    if plain_result in {ServiceKind.PLAIN, ServiceKind.SILENT}:
        return plain_result
    return await _probe_tls(address) or plain_result


async def _probe_plain(stream: HandshakeStream) -> ServiceKind:
    """Send a Hello over plain TCP and classify the response."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            stream.write(
                Hello(
                    PROTOCOL_VERSION,
                    Channel.CONTROL,
                    ClusterId(_NULL_ID),
                    _PROBE_MEMBER,
                    0,
                    os.urandom(8),
                )
            )
            frame = await stream.read()
            decode(frame.kind, frame.header, (Welcome, Refused))
            return ServiceKind.PLAIN
    except TimeoutError:
        return ServiceKind.SILENT
    except HandshakeError:
        return ServiceKind.HANGS_UP
    except PeerError:
        return ServiceKind.OTHER_PROGRAM
    finally:
        stream.close()


async def _probe_tls(address: Address) -> ServiceKind | None:
    """Classify the service by its TLS certificate; return None if TLS fails."""
    # Imported lazily, because the import takes about 0.3 s and many commands do not need it.
    from greedw_daemon.security.certificates import is_node_certificate  # noqa: PLC0415

    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            stream = await connect(address, newcomer_context())
    except (TimeoutError, PeerError):
        return None
    try:
        return (
            ServiceKind.SECURED
            if is_node_certificate(stream.certificate)
            else ServiceKind.OTHER_PROGRAM
        )
    finally:
        stream.close()
