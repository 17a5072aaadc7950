"""User requests that wait for the node's reply."""

import asyncio

import pytest

from greedw_daemon.pending_requests import REQUEST_S, Requests
from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.cluster.node.events import Event, Leave
from greedw_p2p.errors import DaemonError, Exit


def test_request_may_exceed_its_time_limit_while_it_makes_progress() -> None:
    async def main() -> None:
        posted: list[Event] = []
        polls = iter((True, True))
        requests = Requests(posted.append)

        def makes_progress() -> bool:
            if next(polls, None):
                return True
            requests.on_reply(Reply(1, "", text="done"))
            return True

        assert (await requests.make(Leave, 0.01, makes_progress)).text == "done"
        assert posted == [Leave(1)]
        with pytest.raises(DaemonError, match="did not complete the request") as late:
            await requests.make(Leave, 0.01)
        assert late.value.exit_code == Exit.UNREACHABLE

    asyncio.run(main())


def test_default_time_limit_includes_the_allowance_for_a_large_state() -> None:
    requests = Requests(lambda _event: None, lambda: -REQUEST_S)
    with pytest.raises(DaemonError, match="within 0 s"):
        asyncio.run(requests.make(Leave))
