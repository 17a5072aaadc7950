"""Bulk connections between the nodes of one machine's GPUs, without TLS or the network stack.

A node asks for one on the other node's rank socket, which only the same user can reach. The reply
carries one end of a socket pair. Its first frame is a ``Welcome``, as on any bulk connection.
"""

import asyncio
import os
import socket
from contextlib import closing
from pathlib import Path
from typing import Final

from greedw_daemon.network.handshake import HANDSHAKE_TIMEOUT_S, accept_stream
from greedw_daemon.ranks import protocol
from greedw_daemon.ranks.connection import Connection
from greedw_daemon.ranks.hosting.socket_server import Client
from greedw_p2p.config import Member
from greedw_p2p.errors import DaemonError, PeerError
from greedw_p2p.limits import MIB
from greedw_p2p.wire.messages import Welcome

_BUFFER_BYTES: Final = 4 * MIB
"""The kernel may grant less. Unlike that of TCP, this buffer does not grow by itself."""


async def dial_local(state_dir: Path, request: protocol.OpenLink) -> asyncio.Transport:
    """Return a connection to a directory's node, with reading paused; raises OSError, PeerError."""
    stream = await accept_stream(await asyncio.to_thread(_request_end, state_dir, request))
    try:
        await stream.read()
    except BaseException:
        stream.close()
        raise
    return stream.transport


async def accept_local(client: Client, me: Member) -> asyncio.Transport:
    """Answer a request, and return this node's end with reading paused."""
    own, other = socket.socketpair()
    with other:
        for end in own, other:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        stream = await accept_stream(own)
        stream.transport.pause_reading()
        stream.write(Welcome(me, bytes(8)))
        client.send_descriptor(protocol.Attached(), other.fileno())
    return stream.transport


def _request_end(state_dir: Path, request: protocol.OpenLink) -> socket.socket:
    try:
        with closing(Connection(os.fsencode(state_dir))) as connection:
            connection.socket.settimeout(HANDSHAKE_TIMEOUT_S)
            connection.call(request, protocol.Attached)
            os.set_inheritable(descriptor := connection.descriptors[0], False)  # noqa: FBT003
            return socket.socket(fileno=descriptor)
    except DaemonError as error:
        raise PeerError(str(error)) from error
