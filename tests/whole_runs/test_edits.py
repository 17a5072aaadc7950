"""Origins and hosts send only the changes of their lists."""

import asyncio
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from greedw_daemon.whole_runs.service import WholeRunService
from greedw_p2p.cluster.whole_runs.edits import as_edit, completed
from greedw_p2p.cluster.whole_runs.records import (
    ATTEMPTS_MAX,
    AttemptId,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    ListEdit,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.record import pack, unpack

SUBMISSION = Submission(StoredBytes(), StoredBytes(), "train.py --seed 1", "laptop", 1)
NUMBERS = st.lists(st.integers(0, 12), max_size=12)


def report(numbers, stalled=(), cores=1):
    def name(number):
        return AttemptId("a" * 32, f"train-{number}", 1)

    attempts = tuple(HostedAttempt(RunOrder(name(number), SUBMISSION)) for number in numbers)
    return HostReport(HostDevice(cores=cores), attempts, tuple(map(name, stalled)))


@given(NUMBERS, NUMBERS, NUMBERS, NUMBERS)
def test_edit_gives_the_complete_message(old, old_stalled, new, new_stalled):
    previous, message = report(old, old_stalled), report(new, new_stalled, cores=2)
    received = unpack(pack(as_edit(previous, message)), HostReport)
    assert completed(previous, received) == message


@pytest.mark.parametrize(
    "change",
    [
        lambda queue: queue,
        lambda queue: (*queue, *report([9999]).attempts),
        lambda queue: (replace(queue[1], phase=HostPhase.RUNNING), *queue[2:]),
        lambda queue: (*queue[500:], *queue[:500]),
    ],
    ids=["repetition", "submission", "next run", "turn of another origin"],
)
def test_edit_of_a_full_queue_is_as_small_as_one_run(change):
    previous = report(range(ATTEMPTS_MAX))
    message = replace(previous, attempts=change(previous.attempts))
    assert len(pack(as_edit(previous, message))) < len(pack(report([1]))) + 50


def test_edit_of_a_lost_message_is_not_applied():
    edit = as_edit(report([1, 2]), report([1, 2, 3]))
    assert completed(report([1, 4]), edit) is None
    assert completed(None, edit) is None
    assert completed(None, report([1])) == report([1])


@pytest.mark.parametrize("ranges", [(), (((0, 4000),) * 2000, ())], ids=["missing", "repeated"])
def test_edit_with_impossible_ranges_is_not_applied(ranges):
    assert completed(report(range(99)), replace(report([]), edit=ListEdit(ranges, b""))) is None


def test_peer_that_has_missed_an_edit_gets_the_whole_queue_again(tmp_path):
    host, origin, messages = "a" * 32, "b" * 32, []

    def service(own, other):
        context = Mock(state_dir=tmp_path / own, me=Mock(node=own))
        context.mesh.members.return_value = [Mock(node=other)]
        return WholeRunService(context, lambda _, message: messages.append(message), ())

    async def exchange():
        sender, receiver = service(host, origin), service(origin, host)
        for count in (1, 2, 3):
            sender._exchange(report(range(count)))
        first, _, third = messages
        assert len(third.attempts) == 1
        receiver.on_message(host, first)
        receiver.on_message(host, third)
        assert receiver.hosts[host].report == report(range(1))
        sender.on_message(origin, messages.pop())
        sender._exchange(report(range(3)))
        receiver.on_message(host, messages.pop())
        assert receiver.hosts[host].report == report(range(3))
        await asyncio.gather(sender._tasks.close(), receiver._tasks.close())

    asyncio.run(exchange())
