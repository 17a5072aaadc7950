"""The inviter's side of a join: verify the invitation proof and issue a certificate."""

import hmac
import os
from collections.abc import Callable
from typing import Final

from greedw_daemon.cluster.invites import InviteStore
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.network.handshake import HandshakeStream
from greedw_p2p.cluster.invitation import compute_proof
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import ClusterId
from greedw_p2p.wire.codec import decode
from greedw_p2p.wire.messages import (
    Credentials,
    Hello,
    JoinAccepted,
    JoinChallenge,
    JoinRequest,
    RefusalCode,
    Refused,
)

NONCE_BYTES: Final = 16


class Registrar:
    """Handles join requests, and certifies nodes that prove they have a valid invitation."""

    def __init__(self, directory: StateDir, invites: InviteStore, feed: EventFeed) -> None:
        self._directory = directory
        self._invites = invites
        self._feed = feed

    async def handle_join(
        self,
        hello: Hello,
        stream: HandshakeStream,
        build_response: Callable[[Credentials | None], JoinAccepted],
    ) -> None:
        """Challenge a joining node to prove that it knows the secret, then accept or refuse it.

        Raises:
            PeerError: the peer did not send a valid join request.
        """
        challenge = os.urandom(NONCE_BYTES)
        stream.write(JoinChallenge(challenge))
        frame = await stream.read()
        request = decode(frame.kind, frame.header, (JoinRequest,))
        try:
            refused = self._verify_request(hello, request, challenge, is_secured=stream.is_secured)
            is_private = stream.is_secured or stream.is_local
            response = refused or build_response(self._certify(request) if is_private else None)
        except StateDirError as error:
            self._feed.record(Severity.ERROR, "invitation could not be used up", reason=str(error))
            response = Refused(RefusalCode.BUSY, "it cannot write its state directory")
        name, address = hello.member.name, stream.peer_name
        if isinstance(response, Refused):
            self._feed.record(
                Severity.WARNING,
                "invitation refused",
                peer=name,
                address=address,
                reason=response.reason,
            )
        else:
            self._feed.record(Severity.INFO, "invitation redeemed", peer=name, address=address)
        await stream.finish(response)

    def _verify_request(
        self, hello: Hello, request: JoinRequest, challenge: bytes, *, is_secured: bool
    ) -> Refused | None:
        """Redeem the invitation or return the refusal. Must run before anything is signed."""
        from greedw_daemon.security.certificates import id_of_key  # noqa: PLC0415 - slow import

        if id_of_key(request.public_key) != hello.member.node:
            return Refused(RefusalCode.IDENTITY, "its node id does not match its key")

        def verify_proof(secret_hash: bytes) -> bool:
            expected = compute_proof(
                secret_hash,
                cluster=ClusterId(hello.cluster),
                inviter=self._directory.identity.node if is_secured else None,
                challenge=challenge,
                nonce=request.nonce,
                public_key=request.public_key,
            )
            return hmac.compare_digest(expected, request.proof)

        now_s = self._invites.now_s()
        return self._invites.redeem(
            request.token_id, hello.member.node, now_s, verify_proof=verify_proof
        )

    def _certify(self, request: JoinRequest) -> Credentials | None:
        from greedw_daemon.security.certificates import certify  # noqa: PLC0415 - slow import

        authority = self._directory.authority()
        if authority is None:
            return None
        certificate, key = authority
        return Credentials(certify(request.public_key, key), certificate, key)
