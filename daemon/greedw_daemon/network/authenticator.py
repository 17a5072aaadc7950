"""TLS authenticator: secures connections with mutual TLS 1.3 and rejects non-members.

Rules:

1. Plain TCP is used for loopback addresses, or for all addresses with ``--insecure``. Both ends
   derive the choice from the dialed address, so there is no negotiation.
2. The TLS handshake and the certificate check complete before any byte from the other end reaches a
   greedw parser. A client without a certificate is a joining node, and is accepted only while an
   invitation can be redeemed.
3. An evicted node is notified of its eviction, and its messages are never processed.
"""

import socket
from collections.abc import Callable

from greedw_daemon.network.addresses import is_loopback
from greedw_daemon.network.exclusions import EVICTED, Exclusions
from greedw_daemon.network.handshake import (
    HandshakeStream,
    RefusedError,
    accept_stream,
    connect,
    greet,
)
from greedw_daemon.network.socket_owner import foreign_user_reason
from greedw_daemon.security.contexts import TlsContexts, newcomer_context
from greedw_p2p.config import Address
from greedw_p2p.errors import HandshakeError
from greedw_p2p.ids import ClusterId, NodeId
from greedw_p2p.wire.messages import Channel, Hello, RefusalCode, Refused, Welcome


class TlsAuthenticator:
    """Opens and accepts the connections of one daemon."""

    def __init__(
        self,
        *,
        insecure: bool = False,
        is_safe: Callable[[str], bool] = is_loopback,
        has_open_invitation: Callable[[], bool] = lambda: False,
        exclusions: Exclusions | None = None,
    ) -> None:
        """Use ``is_safe`` to decide for which hosts plain TCP is safe."""
        self._insecure = insecure
        self._is_safe = is_safe
        self._has_open_invitation = has_open_invitation
        self.exclusions = exclusions or Exclusions()
        self.accepts_plain = False
        """Whether inbound connections use plain TCP."""

        self._contexts: TlsContexts | None = None

    def set_listen_hosts(self, *hosts: str) -> None:
        """Choose TLS or plain TCP for inbound connections, given all of this node's hosts."""
        self.accepts_plain = all(map(self.is_plain, hosts))

    def is_plain(self, host: str) -> bool:
        """Return whether connections to ``host`` use plain TCP."""
        return self._insecure or self._is_safe(host)

    def set_contexts(self, contexts: TlsContexts | None) -> None:
        """Set this member's TLS contexts, or None if the node has no certificate."""
        self._contexts = contexts

    async def connect(self, address: Address) -> HandshakeStream:
        """Open a connection to a member.

        Raises:
            PeerError: the connection fails, or the other end is not a member.
        """
        if self.is_plain(address.host):
            return await connect(address)
        if self._contexts is None:
            raise HandshakeError(
                "this node has no certificate, because it joined without TLS: greedw leave, then "
                "join again with a new invitation"
            )
        return await connect(address, self._contexts.dialling)

    async def greet(self, address: Address, hello: Hello) -> tuple[HandshakeStream, Welcome]:
        """Connect to a member, send Hello and read the reply, rejecting an evicted member."""
        stream, welcome = await greet(address, hello, dial=self.connect)
        refused = self.refuse(stream) or self.refuse_node(welcome.member.node)
        if refused is not None:
            stream.close()
            is_evicted = refused.code is RefusalCode.EVICTED
            name = welcome.member.name
            raise HandshakeError(f"{name} was evicted" if is_evicted else refused.reason)
        return stream, welcome

    async def connect_to(self, address: Address, cluster: ClusterId) -> HandshakeStream:
        """Open a connection to a member of a cluster, knowing only the cluster id.

        Raises:
            RefusedError: the other end is not a member of that cluster.
            PeerError: the connection fails.
        """
        if self.is_plain(address.host):
            return await connect(address)
        # Imported lazily, because the import takes about 0.3 s and many commands do not need it.
        from greedw_daemon.security.certificates import check_cluster  # noqa: PLC0415

        stream = await connect(address, newcomer_context())
        try:
            check_cluster(stream.certificate, cluster)
        except HandshakeError as error:
            stream.close()
            raise RefusedError(RefusalCode.CLUSTER, str(error)) from error
        return stream

    async def accept(self, accepted: socket.socket) -> HandshakeStream:
        """Take over an accepted socket. The caller must apply a timeout or cancel the call.

        Raises:
            PeerError: the other end is neither a member nor an expected joining node.
        """
        if self.accepts_plain:
            return await accept_stream(accepted)
        if self._contexts is None:
            accepted.close()
            raise HandshakeError("this node has no certificate: it is not in a cluster yet")
        contexts = self._contexts
        return await accept_stream(
            accepted, contexts.newcomers if self._has_open_invitation() else contexts.members
        )

    def refuse(self, stream: HandshakeStream) -> Refused | None:
        """Return the refusal for a newly accepted connection, or None if it is allowed."""
        if not stream.is_secured and not self._insecure and (reason := foreign_user_reason(stream)):
            return Refused(RefusalCode.USER, reason)
        node = stream.node
        return None if node is None else self.refuse_node(node)

    def refuse_sender(self, hello: Hello, stream: HandshakeStream) -> Refused | None:
        """Return the refusal for the sender of a Hello, or None if it is allowed.

        Raises:
            HandshakeError: the sender does not match its certificate, or has none and is not
                joining.
        """
        if hello.channel is not Channel.JOIN or stream.certificate:
            stream.check_identity(hello.member.node)
        return self.refuse_node(hello.member.node)

    def refuse_node(self, node: NodeId) -> Refused | None:
        """Return the refusal for an evicted node, or None for any other node."""
        return Refused(RefusalCode.EVICTED, EVICTED) if node in self.exclusions else None
