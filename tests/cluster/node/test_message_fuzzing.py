"""Fuzz nodes with well-formed messages that are mistimed or have impossible contents.

The messages are recorded from a cluster that trains, changes its membership and recovers. They are
delivered to copies of its nodes at other times, often with fields taken from other messages. A copy
may stop if it receives a conflicting history, but it must never raise. ``GREEDW_FUZZ`` multiplies
the number of runs.
"""

import copy
import os
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar, cast

import msgspec
import pytest

from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import Send, Stopped
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import LineageId, MemberId
from greedw_p2p.limits import TICK_US
from greedw_p2p.record import Record, unpack
from greedw_p2p.testing.cluster import SimCluster
from greedw_p2p.testing.host import SimHost
from greedw_p2p.wire.messages import ControlMessage

SCALE: Final = int(os.environ.get("GREEDW_FUZZ", "1"))
SECOND_US: Final = 1_000_000
SCENES: Final = 60
SCENES_PER_STEP: Final = 4
"""Number of scenes between two faults or operations on the cluster."""

MESSAGES_PER_COPY: Final = 25
KEPT_PER_KIND: Final = 40
RecordT = TypeVar("RecordT", bound=Record)

NUMBERS: Final = (0, 1, 2, 255, 2**31, 2**62 - 1)


class MessageCorpus:
    """Recorder of a cluster's messages by type, and of their values by field name."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        newest = partial(deque[Any], maxlen=KEPT_PER_KIND)
        self._messages: dict[type, deque[ControlMessage]] = defaultdict(newest)
        self._values: dict[str, deque[Any]] = defaultdict(newest)

    def __call__(self, _host: SimHost, send: Send) -> bool:
        """Record a message without dropping it."""
        self._messages[type(send.message)].append(send.message)
        self._record_values(send.message)
        return False

    @property
    def kinds(self) -> set[type]:
        return set(self._messages)

    def any_message(self) -> ControlMessage:
        """Return a recorded message with up to three fields mutated."""
        kind = self._rng.choice(sorted(self._messages, key=lambda kind: kind.__name__))
        message = self._rng.choice(self._messages[kind])
        for _ in range(self._rng.randrange(4)):
            message = self._mutated(message)
        return message

    def _mutated(self, record: RecordT) -> RecordT:
        """Return the record with one field, possibly nested, mutated if the result is valid."""
        names = record.__struct_fields__
        if not names:
            return record
        name = self._rng.choice(names)
        value = getattr(record, name)
        other: object
        if isinstance(value, Record) and self._rng.random() < 0.7:
            other = self._mutated(value)
        elif type(value) is int and self._rng.random() < 0.5:
            other = max(0, self._rng.choice((value - 1, value + 1, *NUMBERS)))
        else:
            other = self._rng.choice(self._values[name])
        fields = [other if field == name else getattr(record, field) for field in names]
        try:
            return unpack(msgspec.msgpack.encode(fields), type(record))
        except MalformedMessageError:  # the receiver would reject it when decoding
            return record

    def _record_values(self, record: Record) -> None:
        for name in record.__struct_fields__:
            value = getattr(record, name)
            self._values[name].append(value)
            inside = cast("tuple[object, ...]", value) if isinstance(value, tuple) else (value,)
            for inner in inside:
                if isinstance(inner, Record):
                    self._record_values(inner)


def scenes(cluster: SimCluster, rng: random.Random) -> Iterator[None]:
    """Run a cluster through a series of faults and operations, yielding at random times."""
    job = cluster.submit(1, epochs=100_000)
    steps: tuple[Callable[[], object], ...] = (
        partial(cluster.crash, 3),
        partial(cluster.restart, 3),
        partial(cluster.leave, 2),
        partial(cluster.pause, 0, for_us=2 * SECOND_US),
        partial(cluster.join, 2),
        partial(cluster.evict, 0, 3),
        partial(cluster.stop_job, 0, job),
        partial(cluster.submit, 0, epochs=100_000),
        partial(_for_all, cluster.crash, cluster),
        partial(_for_all, cluster.restart, cluster),
    )
    for number in range(SCENES):
        step, rest = divmod(number, SCENES_PER_STEP)
        if not rest and 0 < step <= len(steps):
            steps[step - 1]()
        cluster.run_for(rng.randrange(1_000, 700_000))
        yield


def _for_all(do: Callable[[int], None], cluster: SimCluster) -> None:
    for number in range(3):
        if cluster.hosts[number].is_up is (do == cluster.crash):
            do(number)


def fuzz_node(
    node: Node, now_us: int, senders: list[MemberId], corpus: MessageCorpus, rng: random.Random
) -> None:
    """Feed a node random messages and ticks, up to the limit or until it stops."""
    for _ in range(MESSAGES_PER_COPY):
        lineage = node.lineage if rng.random() < 0.9 else LineageId("f" * 32)
        message = events.MessageReceived(rng.choice(senders), lineage, corpus.any_message())
        effects = node.handle(message, now_us)
        if rng.random() < 0.2:
            now_us += rng.choice((TICK_US, 5 * SECOND_US))
            effects += node.handle(events.Ticked(0, 0, ()), now_us)
        if any(isinstance(effect, Stopped) for effect in effects):
            return


def itself(record: Record, _memo: dict[int, Any]) -> Record:
    return record


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2 * SCALE))
def test_no_valid_message_at_any_time_makes_a_node_raise(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Records are immutable and make up most of a node, so copies of a node share them.
    monkeypatch.setattr(Record, "__deepcopy__", itself, raising=False)
    rng = random.Random(seed)  # noqa: S311 - not used for security
    cluster = SimCluster(4, seed)
    corpus = cluster.loses = MessageCorpus(rng)
    for host in cluster.hosts:
        host.unit_us = 20_000  # otherwise there would be thousands of rounds
    cluster.found()
    for number in (1, 2, 3):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(0, 1, 2, 3), within_us=30 * SECOND_US)
    earlier: list[Node] = []
    for _ in scenes(cluster, rng):
        senders = [host.member.id for host in cluster.hosts]
        now = [copy.deepcopy(host.node) for host in cluster.hosts if host.node is not None]
        # The copies from the previous scene have not received the messages sent since then.
        for node in (*earlier, *copy.deepcopy(now)):
            fuzz_node(node, cluster.agenda.now_us, senders, corpus, rng)
        earlier = now
    assert len(corpus.kinds) > 25
