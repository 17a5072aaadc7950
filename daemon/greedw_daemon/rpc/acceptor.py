"""Dispatch of incoming connections: peers go to the mesh, joining nodes redeem an invitation."""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from greedw_daemon.cluster.invite_status import IssuedInvite
from greedw_daemon.cluster.invites import InviteStore, steady_clock
from greedw_daemon.cluster.registrar import Registrar
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.control import calls
from greedw_daemon.control.call import CallRoute
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.network.handshake import HandshakeStream
from greedw_daemon.process.unprepared import unprepared_error
from greedw_p2p.wire.messages import (
    Channel,
    Credentials,
    Hello,
    JoinAccepted,
    RefusalCode,
    Refused,
)

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

CONTACTS_MAX: Final = 64
"""Maximum number of contacts sent to a joining node; it learns the other members from them."""


class ConnectionAcceptor:
    """Admits incoming connections, with or without a running node, and owns the invitations."""

    def __init__(
        self, directory: StateDir, feed: EventFeed, runtime: "Callable[[], NodeRuntime | None]"
    ) -> None:
        """Load the invitations; ``runtime`` returns the running node, or None."""
        self._directory = directory
        self._feed = feed
        self._runtime = runtime
        self._clock = steady_clock()
        self._invites = InviteStore(directory, random_bytes=os.urandom, clock=self._clock)

    def routes(self) -> list[CallRoute]:
        """Return the calls with their handlers."""
        return [
            calls.CreateInvite.handled_by(self._invite),
            calls.GetInvites.handled_by(self._list),
            calls.RevokeInvite.handled_by(self._revoke),
        ]

    def has_open_invitation(self) -> bool:
        """Return whether a new node can currently redeem an invitation."""
        return self._runtime() is not None and self._invites.is_open()

    def reset(self) -> None:
        """Reload the invitations after the node has left and its cluster state was deleted."""
        self._invites = InviteStore(self._directory, random_bytes=os.urandom, clock=self._clock)

    # -- admission --------------------------------------------------------------------------------

    def refuse(self, hello: Hello) -> Refused | None:
        """Return the reason to refuse a joining node or a peer, or None to accept it."""
        runtime = self._runtime()
        if runtime is None:
            return Refused(RefusalCode.CLUSTER, "it is not in a cluster")
        return runtime.mesh.refuse(hello)

    def version_refused(self, hello: Hello) -> None:
        """Notify the node that a peer is up but runs a different protocol version."""
        runtime = self._runtime()
        if runtime is not None and hello.cluster == runtime.record.cluster:
            runtime.version_differs(hello.member.node, hello.version, hello.member.name)

    async def admit(self, hello: Hello, stream: HandshakeStream) -> None:
        """Continue the handshake of an accepted connection."""
        runtime = self._runtime()
        if runtime is None:
            await stream.finish(Refused(RefusalCode.BUSY, "it is leaving its cluster"))
        elif hello.channel is not Channel.JOIN:
            await runtime.mesh.admit(hello, stream)
        elif (refused := await runtime.mesh.refuse_process(hello, stream.peer_name)) is not None:
            await stream.finish(refused)
        else:
            record, lineage = runtime.record, runtime.lineage
            contacts = runtime.contacts()[:CONTACTS_MAX]

            def accepted(credentials: Credentials | None) -> JoinAccepted:
                return JoinAccepted(record.cluster, record.name, lineage, contacts, credentials)

            registrar = Registrar(self._directory, self._invites, self._feed)
            await registrar.handle_join(hello, stream, accepted)

    # -- control calls ----------------------------------------------------------------------------

    async def _invite(self, call: calls.CreateInvite) -> IssuedInvite:
        runtime = self._runtime()
        if runtime is None:
            raise unprepared_error()
        cluster, address = runtime.record.cluster, runtime.member.address
        return self._invites.issue(cluster, address, ttl_s=call.ttl_s, uses=call.uses)

    async def _list(self, _call: calls.GetInvites) -> calls.InvitesReply:
        return calls.InvitesReply(self._invites.list_valid())

    async def _revoke(self, call: calls.RevokeInvite) -> calls.RevokeReply:
        return calls.RevokeReply(self._invites.revoke(call.id))
