"""User requests to the node's state machine, matched to their replies by request number."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.cluster.node.events import Event
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.wire.messages import RequestFault

_POLL_S: Final = 1.0
REQUEST_S: Final = 60.0
"""Timeout of a request to the cluster, which may have to wait for the round in progress."""


SEE_STATUS: Final = "greedw status shows the state of the cluster"
_EXIT_CODES: Final = {
    RequestFault.FAILED: Exit.FAILED,
    RequestFault.USAGE: Exit.WRONG_USAGE,
    RequestFault.UNREACHABLE: Exit.UNREACHABLE,
    RequestFault.BUSY: Exit.REFUSED,
    RequestFault.UNFIT: Exit.INCOMPATIBLE,
}


class Requests:
    """Pending requests that await the node's reply."""

    def __init__(
        self, post: Callable[[Event], None], allowance_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        """``allowance_s`` returns the additional time that a large state needs to end a round."""
        self._post = post
        self._allowance_s = allowance_s
        self._pending_replies: dict[int, asyncio.Future[Reply]] = {}
        self._last_number = 0

    async def make(
        self,
        event: Callable[[int], Event],
        timeout_s: float | None = None,
        is_progressing: Callable[[], bool] = lambda: False,
    ) -> Reply:
        """Post the event built from a new request number, and return the node's reply.

        The timeout ``timeout_s`` restarts whenever ``is_progressing`` reports progress. Its default
        is ``REQUEST_S`` plus the allowance.

        Raises:
            DaemonError: the reply is an error or does not arrive in time.
        """
        if timeout_s is None:
            timeout_s = REQUEST_S + self._allowance_s()
        self._last_number += 1
        number = self._last_number
        pending_reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._pending_replies[number] = pending_reply
        self._post(event(number))
        try:
            deadline_s = time.monotonic() + timeout_s
            while not (await asyncio.wait((pending_reply,), timeout=min(timeout_s, _POLL_S)))[0]:
                if is_progressing():
                    deadline_s = time.monotonic() + timeout_s
                elif time.monotonic() >= deadline_s:
                    raise DaemonError(
                        f"the cluster did not complete the request within {timeout_s:.0f} s",
                        hint="greedw status shows what it is waiting for",
                        exit_code=Exit.UNREACHABLE,
                    )
            reply = pending_reply.result()
        finally:
            del self._pending_replies[number]
        if reply.error:
            raise DaemonError(
                reply.error,
                hint=SEE_STATUS,
                exit_code=_EXIT_CODES[reply.fault],
                cause=reply.diagnosis.cause,
                subject=reply.diagnosis.subject,
            )
        return reply

    def post_without_reply(self, event: Callable[[int], Event]) -> None:
        """Post a request without waiting for its reply."""
        self._last_number += 1
        self._post(event(self._last_number))

    def on_reply(self, reply: Reply) -> None:
        """Deliver a reply to the caller that is waiting for it, if any."""
        waiting = self._pending_replies.get(reply.request)
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)

    def fail_all(self, reason: str) -> None:
        """Fail all pending requests because this incarnation has ended."""
        for waiting in self._pending_replies.values():
            if not waiting.done():
                waiting.set_exception(DaemonError(reason, exit_code=Exit.NOT_RUNNING))
