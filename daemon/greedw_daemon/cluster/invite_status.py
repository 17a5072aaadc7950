"""Invitations as commands see them. ``expires`` is Unix time in seconds."""

import msgspec

from greedw_p2p.ids import NodeId


class IssuedInvite(msgspec.Struct, frozen=True):
    """A new invitation. Its token is shown only once."""

    token: str
    expires: int
    uses: int


class InviteStatus(msgspec.Struct, frozen=True):
    """An unexpired invitation; ``id`` is a prefix of its token id."""

    id: str
    expires: int
    uses_left: int
    redeemed_by: tuple[NodeId, ...]
