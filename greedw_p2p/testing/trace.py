"""The trace of a simulation: one digest of all effects of all hosts, in order."""

import hashlib
from typing import Final

import msgspec

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import NodeId
from greedw_p2p.record import DIGEST_BYTES
from greedw_p2p.wire.messages import Accept, Commit, ControlMessage, Entries, Gossip, SnapshotOffer

_encode: Final = msgspec.msgpack.Encoder().encode


class Trace:
    """Running hash of every effect with its time and host. Equal runs have equal digests."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)
        self._last_message: tuple[ControlMessage | None, bytes] = (None, b"")
        """The latest message and its encoding, cached because multicasts send it repeatedly."""

    def add(self, now_us: int, node: NodeId, effect: effects.Effect) -> None:
        """Add an effect to the digest."""
        if isinstance(effect, effects.Send):
            if self._last_message[0] is not effect.message:
                self._last_message = effect.message, _summarize_message(effect.message)
            encoded = effect.to.node.encode() + self._last_message[1]
        else:
            encoded = _summarize_effect(effect)
        kind = type(effect).__name__
        self._hash.update(b"%d %s %s %s" % (now_us, node.encode(), kind.encode(), encoded))

    def hexdigest(self) -> str:
        """Return the digest of all effects so far."""
        return self._hash.hexdigest()


# Entries, views and plans are represented by their cached digests, because they amount to hundreds
# of kilobytes per round in a large cluster.


def _summarize_effect(effect: effects.Effect) -> bytes:
    match effect:
        case effects.Committed(entry):
            return entry.id()
        case effects.WriteCheckpoint(checkpoint):
            return _summarize_checkpoint(checkpoint)
        case effects.BeginAttempt():
            own = effect.index, effect.ballot, effect.start, effect.stop, effect.links
            return _encode(own) + effect.plan.digest()
        case _:
            return _encode(effect)


def _summarize_message(message: ControlMessage) -> bytes:
    match message:
        case Gossip(updates, links):
            return b"gossip %d %d" % (len(updates), len(links))
        case Entries(entries, view):
            ids = b"".join(entry.id() for entry in entries)
            return ids if view is None else ids + view.digest()
        case SnapshotOffer(checkpoint):
            return _summarize_checkpoint(checkpoint)
        case Accept(ballot, entry):
            return _encode(ballot) + entry.id()
        case Commit(entry):
            return entry.id()
        case _:
            return _encode(message)


def _summarize_checkpoint(checkpoint: Checkpoint) -> bytes:
    return checkpoint.entry.id() + checkpoint.view.digest() + checkpoint.state
