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

LISTEN_S: Final = 3.0
"""Timeout for each connection attempt and reply, for both plain TCP and TLS."""

_NOBODY: Final = "0" * 32
_ASKING: Final = Member(NodeId(_NOBODY), Incarnation(1), "doctor", Address("127.0.0.1", 1))
"""Dummy sender that belongs to no cluster. Every daemon refuses it, which identifies the daemon."""


class SpeakerKind(Enum):
    """The kind of service found at an address."""

    PLAIN = auto()
    """A daemon that uses plain TCP."""

    SECURED = auto()
    """A daemon that uses TLS."""

    HANGS_UP = auto()
    """A service that closes without a reply, such as a TLS daemon that is not in a cluster."""

    SILENT = auto()
    STRANGER = auto()
    """Another program."""


async def find_speaker(address: Address) -> SpeakerKind:
    """Detect the kind of service that listens at a numeric address.

    Raises:
        PeerError: the connection is not accepted.
    """
    try:
        async with asyncio.timeout(LISTEN_S):
            stream = await connect(address)
    except TimeoutError:
        raise PeerError(f"no answer within {LISTEN_S:g} s") from None
    plainly = await _hear_plain(stream)
    if plainly in {SpeakerKind.PLAIN, SpeakerKind.SILENT}:
        return plainly
    return await _hear_secured(address) or plainly


async def _hear_plain(stream: HandshakeStream) -> SpeakerKind:
    """Send a Hello over plain TCP and classify the response."""
    try:
        async with asyncio.timeout(LISTEN_S):
            stream.write(
                Hello(
                    PROTOCOL_VERSION,
                    Channel.CONTROL,
                    ClusterId(_NOBODY),
                    _ASKING,
                    0,
                    os.urandom(8),
                )
            )
            frame = await stream.read()
            decode(frame.kind, frame.header, (Welcome, Refused))
            return SpeakerKind.PLAIN
    except TimeoutError:
        return SpeakerKind.SILENT
    except HandshakeError:
        return SpeakerKind.HANGS_UP
    except PeerError:
        return SpeakerKind.STRANGER
    finally:
        stream.close()


async def _hear_secured(address: Address) -> SpeakerKind | None:
    """Classify the service by its TLS certificate; return None if TLS fails."""
    # Lazy import: it takes about 0.3 s, and many commands need no keys.
    from greedw_daemon.security.certificates import is_of_a_cluster  # noqa: PLC0415

    try:
        async with asyncio.timeout(LISTEN_S):
            stream = await connect(address, newcomer_context())
    except (TimeoutError, PeerError):
        return None
    try:
        return SpeakerKind.SECURED if is_of_a_cluster(stream.certificate) else SpeakerKind.STRANGER
    finally:
        stream.close()
