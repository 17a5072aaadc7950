"""Requests of users on their way through the node: each waits for the one reply that is its own."""

import asyncio
from collections.abc import Callable
from typing import Final

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.effects import Reply
from greedw_p2p.node.events import Event
from greedw_p2p.wire.messages import RequestFault

REQUEST_S: Final = 60.0
"""Limit of a request inside the cluster, which waits for the round in progress."""


SEE_STATUS: Final = "greedw status says how the cluster is"
_EXIT_CODES: Final = {
    RequestFault.FAILED: Exit.FAILED,
    RequestFault.USAGE: Exit.WRONG_USAGE,
    RequestFault.UNREACHABLE: Exit.UNREACHABLE,
    RequestFault.BUSY: Exit.REFUSED,
    RequestFault.UNFIT: Exit.INCOMPATIBLE,
}


class Requests:
    """The requests that wait for the node's answer."""

    def __init__(self, post: Callable[[Event], None]) -> None:
        self._post = post
        self._waiting: dict[int, asyncio.Future[Reply]] = {}
        self._made = 0

    async def make(
        self,
        event: Callable[[int], Event],
        limit_s: float = REQUEST_S,
        moves: Callable[[], bool] = lambda: False,
    ) -> Reply:
        """Give the node the event of a request's number, and return its reply.

        It may take longer than ``limit_s`` while ``moves`` says that something gets on.

        Raises:
            DaemonError: the reply is an error, or does not come in time.
        """
        self._made += 1
        number = self._made
        waiting: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = waiting
        self._post(event(number))
        try:
            while not (await asyncio.wait((waiting,), timeout=limit_s))[0]:
                if not moves():
                    raise DaemonError(
                        f"the cluster did not carry it out within {limit_s:.0f} s",
                        hint="greedw status says what it waits for",
                        exit_code=Exit.UNREACHABLE,
                    )
            reply = waiting.result()
        finally:
            del self._waiting[number]
        if reply.error:
            raise DaemonError(
                reply.error,
                hint=SEE_STATUS,
                exit_code=_EXIT_CODES[reply.fault],
            )
        return reply

    def leave(self, event: Callable[[int], Event]) -> None:
        """Give the node a request whose reply nobody waits for."""
        self._made += 1
        self._post(event(self._made))

    def replied(self, reply: Reply) -> None:
        """Hand a reply to whoever waits for it."""
        waiting = self._waiting.get(reply.request)
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)

    def fail_all(self, reason: str) -> None:
        """End all requests: this life of the node is over."""
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(DaemonError(reason, exit_code=Exit.NOT_RUNNING))
