"""Tracking of nodes in this cluster that are up but run another protocol version.

Such nodes refuse connections with this node, so no message arrives from them. The refusal shows
that they are alive, so their state is not lost and must not be abandoned. This information is
diagnostic only; consensus does not depend on it.
"""

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.events import VersionDiffers
from greedw_p2p.cluster.node.stats.stall_reason import OtherVersion
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.ids import NodeId
from greedw_p2p.wire.messages import PROTOCOL_VERSION

SEEN_WITHIN_US = 90_000_000
"""Time after its last handshake for which a node counts as up. Dials may be a minute apart."""


class VersionTracker:
    """Tracks nodes with another version, so that the daemon can decide whether to upgrade."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @property
    def needs_upgrade(self) -> bool:
        """Whether other nodes run a newer greedw and this node reaches no quorum without them."""
        context = self._context
        has_newer = any(not other.is_older for other in context.other_versions.values())
        return has_newer and not context.reaches_quorum

    def record_mismatch(self, event: VersionDiffers) -> None:
        """Record a node whose handshake failed in either direction because of its version."""
        context = self._context
        is_older = event.version < PROTOCOL_VERSION
        known = context.other_versions.get(event.node)
        name = event.name or (self._name_of(event.node) if known is None else known.name)
        context.other_versions[event.node] = OtherVersion(name, is_older, context.now_us)
        if known is None or known.is_older != is_older:
            context.out.log(
                Severity.WARNING,
                "version differs",
                peer=name,
                theirs=event.version,
                ours=PROTOCOL_VERSION,
                reason=f"it runs {'an older' if is_older else 'a newer'} greedw",
            )

    def _name_of(self, node: NodeId) -> str:
        """Return a node's name, even if it is no longer a member."""
        names = (member.name for member in self._context.boot.contacts if member.node == node)
        return next(names, None) or self._context.name_of(node)

    def tick(self) -> None:
        """Discard the nodes that are connected again or were not seen for ``SEEN_WITHIN_US``."""
        context = self._context
        for node, other in list(context.other_versions.items()):
            peer = context.peers.find(node)
            is_connected = peer is not None and peer.connected
            if is_connected or context.now_us - other.seen_us > SEEN_WITHIN_US:
                del context.other_versions[node]


def describe_mismatch(context: Context) -> str:
    """Describe which nodes run another version; return an empty string if none does."""
    parts = [_describe_group(context, is_older=is_older) for is_older in (True, False)]
    return "; ".join(text for text in parts if text)


def upgrade_advice(context: Context) -> str:
    """Return advice on which machines to upgrade."""
    older = _names(context, is_older=True)
    if _names(context, is_older=False):
        return (
            "install the newer greedw on this machine too: its daemon then restarts automatically"
        )
    return (
        f"install this machine's version on {_join_names(older)} too, and restart greedwd there: "
        "nothing is lost in the meantime"
    )


def version_warnings(context: Context) -> tuple[HealthWarning, ...]:
    """Return a health warning if any node runs another version."""
    description = describe_mismatch(context)
    return (HealthWarning("versions", description, upgrade_advice(context)),) if description else ()


def _describe_group(context: Context, *, is_older: bool) -> str:
    names = _names(context, is_older=is_older)
    if not names:
        return ""
    verb = "runs" if len(names) == 1 else "run"
    which = "an older" if is_older else "a newer"
    return f"{_join_names(names)} {verb} {which} greedw than this machine"


def _names(context: Context, *, is_older: bool) -> list[str]:
    others = context.other_versions.values()
    return sorted(other.name for other in others if other.is_older == is_older)


def _join_names(names: list[str]) -> str:
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
