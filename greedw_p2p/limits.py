"""Every limit of greedw in one place, with its unit and its reason."""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

TICK_US: Final = 250_000
"""Heartbeat interval, microseconds. Timers of the agreement are multiples of it."""

HEARTBEATS_PER_TICK: Final = 10
"""Peers beyond which not each of them hears a heartbeat every tick: with 200 members that would be
800 a second to send and as many to take in."""

SUSPECT_AFTER_TICKS: Final = 8
"""Silence after which a peer counts as unreachable, 2 s: on a quick link, where nobody else misses
it and this node itself is well; ``membership.detector`` has the rest. An end of file counts at
once."""

RECOVER_AFTER_US: Final = 15_000_000
"""How long a node that is no member waits, without a sign that the cluster goes on, before it asks
for a successor of the lineage: who is only late should bring its state in. Less where nobody is
missing."""

EVICT_AFTER_US: Final = 120_000_000
"""How long a quorum must not hear a member before it is removed unasked. It is left out of rounds
at once; an early removal would only bind those who stay, if it is back before that is decided."""

EVICTED_MAX: Final = 4096
"""Evicted nodes that a cluster remembers: 140 KB of ids, in one message. A cluster that has thrown
out more should be founded anew, for every one of them knows the key of its authority."""

MEMBERS_MAX: Final = 200
"""Members of one cluster. The control mesh has a connection per pair, and the view a cell per
ordered pair, which must fit one message."""

NAME_CHARS_MAX: Final = 64
TEXT_CHARS_MAX: Final = 4 * KIB
"""Reasons and error texts that travel; a worker's last lines are cut to this."""

CHUNK_BYTES_MAX: Final = 512 * KIB
"""Largest pipelined slice of a bucket: beyond it nothing is gained (measured on loopback)."""

LINK_CELL_BYTES_MAX: Final = 98
"""A link cell in msgpack: two ids, a life, a version, three codes and two sources."""

COUNTER_BYTES_MAX: Final = 9
"""An index or a count in msgpack."""

CONTROL_HEADER_BYTES_MAX: Final = 5 * MIB
"""Largest msgpack header: an entry and a view of ``MEMBERS_MAX`` members with all links fit."""

CONTROL_BODY_BYTES_MAX: Final = 64 * KIB
"""Largest body on a control connection: a probe chunk or a piece of a snapshot. Small, so that a
heartbeat never waits long behind one."""

BULK_HEADER_BYTES_MAX: Final = 256 * KIB
"""Largest header on a bulk connection: the reports of a subtree."""

MESSAGE_ITEMS_MAX: Final = 65_536
"""Elements of any array in a message."""

ENTRY_LINKS_MAX: Final = 2048
"""Measurements that one entry publishes; the rest come with the next ones. An entry travels beside
a whole view, for a node that is far behind, and several entries in one message."""

RECEIVE_SLOTS: Final = 8
"""Chunks of one child that may wait to be summed; a child with full slots is not read."""

CHILD_SLOTS_BYTES_MAX: Final = 1 * MIB
"""Of one child's slots: more leave the caches before their turn comes again. Where processors are
the limit, eight of the largest chunks made an all-reduce take 8 % longer than two."""

RECEIVE_SLOTS_BYTES_MAX: Final = 24 * MIB
"""Memory for such chunks, over all children and stripes; the slots of each child are fewer where
they would take more, but never below RECEIVE_SLOTS_MIN."""

RECEIVE_SLOTS_MIN: Final = 2
"""One chunk may come in while the one before it waits."""

STRIPES_MAX: Final = MEMBERS_MAX
"""Stripes of one plan: a ring has one for each member."""

TEXT_WORDS_MAX: Final = 512
"""Words of a text to train on that count; scratch memory grows with the longest text."""

VOCABULARY_MAX: Final = 2_000_000
"""Different words of a data set; rarer ones are unknown. Every one has a vector in the state."""

VECTOR_FLOATS_MAX: Final = 1024
"""Longest vector of a word; those that are published have up to 300 numbers."""

CLASSES_MAX: Final = 256
"""Different labels of a data set: a label is one byte."""

CHECKPOINTS_KEPT: Final = 3
"""Newest checkpoints of a job that stay on a node's disk, unless its operator says otherwise."""

HANDING_OVER_S: Final = 120
"""How long a command waits for the others to get the result of a job that is finished here. With
the time for a job's preparation that stays below what a command waits for its daemon."""

ENTRIES_KEPT: Final = 8
"""Newest committed entries that are kept for peers that are behind."""

HELD_MESSAGES_MAX: Final = 8
"""Messages of later entries held back until this node has caught up, per peer."""

assert CHUNK_BYTES_MAX >= CONTROL_BODY_BYTES_MAX
assert MESSAGE_ITEMS_MAX > MEMBERS_MAX * 8
assert MEMBERS_MAX * MEMBERS_MAX <= MESSAGE_ITEMS_MAX
assert (MEMBERS_MAX**2 + ENTRY_LINKS_MAX) * (
    LINK_CELL_BYTES_MAX + COUNTER_BYTES_MAX
) < CONTROL_HEADER_BYTES_MAX
assert ENTRIES_KEPT * ENTRY_LINKS_MAX * LINK_CELL_BYTES_MAX < CONTROL_HEADER_BYTES_MAX // 2
