"""Invitations issued by this node: creation, redemption up to a use limit, and expiry.

Only the issuing node redeems its invitations, one request at a time, so two joining nodes can never
race for the last use. If that node is unavailable, any other member can issue a new invitation.

Only hashes of the secrets are stored. A secret has 128 bits and cannot be guessed; the limits on
wrong guesses only make attempts visible and bound their cost.
"""

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from greedw_daemon.cluster.invite_status import InviteStatus, IssuedInvite
from greedw_daemon.cluster.state_dir import TTL_S_MAX, Invite, StateDir
from greedw_daemon.system.clock import boot_time_s
from greedw_p2p.cluster.invitation import (
    SECRET_BYTES,
    TOKEN_ID_BYTES,
    Invitation,
    format_token,
    hash_of_secret,
)
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import ClusterId, NodeId
from greedw_p2p.wire.messages import RefusalCode, Refused

INVITES_MAX: Final = 64
WRONG_GUESSES_MAX: Final = 5
"""Number of wrong secrets after which an invitation is revoked."""

UNKNOWN_MAX: Final = 20
UNKNOWN_WINDOW_S: Final = 60
"""Rate limit: all join requests are refused while ``UNKNOWN_MAX`` requests with unknown invitation
ids lie within this sliding window."""

RETRY_WINDOW_S: Final = 60.0
"""Time after a redemption in which a node may retry, even if no invitation has uses left."""

SHOWN_DIGITS: Final = 8
"""Number of digits of an invitation id that are shown to the user."""

USES_MAX: Final = 1000
_NEW_INVITE_HINT: Final = "create a new one on that node: greedw invite"


def wall_clock() -> float:
    """Return the current wall-clock time."""
    return time.time()


def steady_clock() -> Callable[[], float]:
    """Return a clock that starts at the current wall-clock time and never jumps.

    A computer without a battery-backed clock boots with a time in the past, which jumps when a time
    server responds. An invitation issued before the jump must stay valid for exactly its TTL.
    """
    start_s = time.time() - boot_time_s()
    return lambda: start_s + boot_time_s()


class InviteStore:
    """The invitations of one node. Changes are written to disk before a call returns."""

    def __init__(
        self,
        directory: StateDir,
        *,
        random_bytes: Callable[[int], bytes],
        clock: Callable[[], float] = wall_clock,
    ) -> None:
        """Load the issued invitations.

        ``clock`` returns Unix time and defaults to the wall clock. The daemon passes
        ``steady_clock``.
        """
        self._directory = directory
        self._random_bytes = random_bytes
        self.now_s = clock
        now_s = self.now_s()
        self._invites = {i.token_id: _cap_expiry(i, now_s) for i in directory.invites()}
        self._unknown_request_times_s: deque[float] = deque(maxlen=UNKNOWN_MAX)
        self._last_redeemed_s = -math.inf

    def issue(self, cluster: ClusterId, address: Address, *, ttl_s: int, uses: int) -> IssuedInvite:
        """Create an invitation to connect to ``address`` and return the response for the CLI."""
        token_id, secret = self.create(ttl_s=ttl_s, uses=uses, now_s=self.now_s())
        invitation = Invitation(cluster, token_id, secret, (address,))
        return IssuedInvite(
            token=format_token(invitation),
            expires=int(time.time()) + ttl_s,
            uses=uses,
        )

    def create(self, *, ttl_s: int, uses: int, now_s: float) -> tuple[bytes, bytes]:
        """Create an invitation and return its token id and its secret, which is not stored.

        Raises:
            DaemonError: ``ttl_s`` or ``uses`` is out of range, or too many invitations are open.
        """
        if not 1 <= ttl_s <= TTL_S_MAX:
            raise DaemonError(
                f"an invitation can be valid for 1 to {TTL_S_MAX} seconds, not {ttl_s}"
            )
        if not 1 <= uses <= USES_MAX:
            raise DaemonError(f"an invitation can have 1 to {USES_MAX} uses, not {uses}")
        self._drop_expired(now_s)
        if len(self._invites) >= INVITES_MAX:
            raise DaemonError(
                f"{INVITES_MAX} invitations are already open",
                hint="use one of them, or wait until they expire",
            )
        token_id = self._random_bytes(TOKEN_ID_BYTES)
        secret = self._random_bytes(SECRET_BYTES)
        self._save(
            Invite(
                token_id=token_id.hex(),
                secret_hash=hash_of_secret(secret).hex(),
                expires_s=int(now_s) + ttl_s,
                uses_left=uses,
                wrong_guesses=0,
                redeemed_by=(),
                ttl_s=ttl_s,
            )
        )
        return token_id, secret

    def redeem(
        self, token_id: bytes, node: NodeId, now_s: float, *, verify_proof: Callable[[bytes], bool]
    ) -> Refused | None:
        """Consume one use of an invitation and return None, or return the refusal.

        Redemption is idempotent per node, because the response may have been lost. ``verify_proof``
        checks that the joining node knows the secret with the given hash.
        """
        if self._is_rate_limited(now_s):
            return Refused(RefusalCode.BUSY, "too many invalid invitations; try again in a minute")
        invite = self._invites.get(token_id.hex())
        if invite is None:
            self._unknown_request_times_s.append(now_s)
            reason = (
                "has expired, was revoked, had too many wrong guesses, or was issued by another "
                "machine"
            )
            return _refused(f"the invitation {reason}; {_NEW_INVITE_HINT}")
        if not verify_proof(bytes.fromhex(invite.secret_hash)):
            return self._count_wrong_guess(invite)
        if invite.expires_s <= now_s:
            return _refused(f"the invitation has expired; {_NEW_INVITE_HINT}")
        is_repeated = node in invite.redeemed_by
        if invite.uses_left < 1 and not is_repeated:
            return _refused(f"the invitation is used up; {_NEW_INVITE_HINT}")
        self._last_redeemed_s = now_s
        if not is_repeated:
            self._save(
                msgspec.structs.replace(
                    invite,
                    uses_left=invite.uses_left - 1,
                    redeemed_by=(*invite.redeemed_by, node),
                )
            )
        return None

    def is_open(self) -> bool:
        """Return whether any invitation can be redeemed, counting retries of a recent join."""
        now_s = self.now_s()
        return any(
            invite.expires_s > now_s
            and (invite.uses_left or now_s < self._last_redeemed_s + RETRY_WINDOW_S)
            for invite in self._invites.values()
        )

    def list_valid(self) -> list[InviteStatus]:
        """Return the unexpired invitations as a response for the CLI.

        ``expires`` is converted to the current wall clock.
        """
        now_s = self.now_s()
        clock_offset_s = time.time() - now_s
        return [
            InviteStatus(
                id=invite.token_id[:SHOWN_DIGITS],
                expires=round(invite.expires_s + clock_offset_s),
                uses_left=invite.uses_left,
                redeemed_by=invite.redeemed_by,
            )
            for invite in self._invites.values()
            if invite.expires_s > now_s
        ]

    def revoke(self, id_prefix: str) -> tuple[NodeId, ...]:
        """Revoke the invitation with this id prefix, and return the nodes that redeemed it.

        Raises:
            DaemonError: the prefix matches no invitation, or more than one.
        """
        matches = [
            token_id for token_id in self._invites if id_prefix and token_id.startswith(id_prefix)
        ]
        if len(matches) != 1:
            raise DaemonError(
                f"{len(matches) or 'no'} invitations of this node begin with {id_prefix!r}",
                hint="greedw invites lists the valid invitations",
            )
        revoked = self._invites.pop(matches[0])
        self._write()
        return revoked.redeemed_by

    def _count_wrong_guess(self, invite: Invite) -> Refused:
        guesses = invite.wrong_guesses + 1
        if guesses < WRONG_GUESSES_MAX:
            self._save(msgspec.structs.replace(invite, wrong_guesses=guesses))
        else:
            del self._invites[invite.token_id]
            self._write()
        return _refused(f"the invitation's secret is wrong; {_NEW_INVITE_HINT}")

    def _is_rate_limited(self, now_s: float) -> bool:
        oldest = (
            self._unknown_request_times_s[0]
            if len(self._unknown_request_times_s) == UNKNOWN_MAX
            else None
        )
        return oldest is not None and now_s - oldest < UNKNOWN_WINDOW_S

    def _drop_expired(self, now_s: float) -> None:
        kept = {i.token_id: i for i in self._invites.values() if i.expires_s > now_s}
        self._invites = kept

    def _save(self, invite: Invite) -> None:
        self._invites[invite.token_id] = invite
        self._write()

    def _write(self) -> None:
        self._directory.write_invites(tuple(self._invites.values()))


def _cap_expiry(invite: Invite, now_s: float) -> Invite:
    """Cap an invitation's remaining validity at its TTL, in case the clock was set back."""
    latest_s = int(now_s) + invite.ttl_s
    return msgspec.structs.replace(invite, expires_s=min(invite.expires_s, latest_s))


def _refused(reason: str) -> Refused:
    return Refused(RefusalCode.TOKEN, reason)
