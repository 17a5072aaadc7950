"""The request queue to a job's worker, and the worker's state.

A worker executes requests and replies to them in FIFO order. A reply therefore belongs to the
oldest unanswered request, even if that request has become obsolete.

Only one computation is sent at a time. The next one waits in the queue, where it can be withdrawn.
Otherwise a temporarily slow host would compute the shares of all the attempts that it missed.
"""

from collections import deque
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from greedw_p2p.work.events import Effect
from greedw_p2p.work.requests import CallOff, Compute, Evaluate, Request, TrainAlone
from greedw_p2p.work.watch import WorkerWatch


class WorkerState(StrEnum):
    """The availability of a job's worker."""

    AWAY = "away"
    """No worker has the job loaded; the first worker or a replacement is starting."""

    ABLE = "able"
    BEHIND = "behind"
    """The worker is available again but is still computing the committed state."""

    SILENT = "silent"
    """The worker has been silent for longer than usual, but may recover."""

    FAILED = "failed"
    """The worker failed permanently. The job's memory can still be read."""


_THERE: Final = (WorkerState.ABLE, WorkerState.BEHIND, WorkerState.SILENT)


@dataclass(slots=True)
class _Asked:
    """A queued request, with the context of its reply (None if it has no reply)."""

    request: Request
    due: object
    units: int | None
    waits_for_copy: bool

    @property
    def is_computation(self) -> bool:
        return isinstance(self.request, Compute | Evaluate | TrainAlone)


class WorkerLine:
    """The queue of requests to one worker; ``out`` collects the effects for the I/O shell."""

    def __init__(self) -> None:
        self.state = WorkerState.AWAY
        self.out: list[Effect] = []
        self.watch: Final = WorkerWatch()
        self._sent: deque[_Asked] = deque()
        """Requests that were sent and await a reply, oldest first."""

        self._held: deque[_Asked] = deque()
        """Requests that have not been sent yet."""

    @property
    def is_there(self) -> bool:
        """Whether a worker receives requests; if not, pending work is reissued to the next one."""
        return self.state in _THERE

    @property
    def holds(self) -> bool:
        """Whether any request is waiting to be sent."""
        return bool(self._held)

    @property
    def awaits_answer(self) -> bool:
        """Whether a reply from the worker is outstanding."""
        return bool(self._sent)

    @property
    def answers_next(self) -> object:
        """The context of the request that the next reply belongs to."""
        return self._sent[0].due

    def ask(
        self,
        request: Request,
        due: object = None,
        units: int | None = None,
        *,
        waits_for_copy: bool = False,
    ) -> None:
        """Queue a request for the running worker, and send it as soon as its turn comes.

        Args:
            request: the request.
            due: the context to return with the reply; None if the request has no reply.
            units: the approximate number of samples, for the watchdog. 0 means no more work than
                the latest computation, and None that the request is not timed.
            waits_for_copy: hold this request, and all later ones, until ``release``.
        """
        self._held.append(_Asked(request, due, units, waits_for_copy))
        self._send()

    def withdraw(self, due: object) -> bool:
        """Remove the unsent computations with this context; return whether there were any."""
        kept = [a for a in self._held if not (a.is_computation and a.due is due)]
        has_waited = len(kept) < len(self._held)
        self._held = deque(kept)
        self._send()
        return has_waited

    def drop(self, due: object) -> None:
        """Cancel the computations with this context, whether they are queued or running."""
        self.withdraw(due)
        if any(sent.is_computation and sent.due is due for sent in self._sent):
            self.hurry(CallOff())

    def hurry(self, request: Request) -> None:
        """Send a request that has no reply immediately, bypassing the queue."""
        self.out.append(request)

    def release(self) -> None:
        """Unblock the requests that wait for a state copy."""
        for asked in self._held:
            asked.waits_for_copy = False
        self._send()

    def answered(self, compute_us: int = 0) -> object:
        """Record a reply and its compute time, and return the context of its request."""
        self.watch.answered(compute_us)
        due = self._sent.popleft().due
        self._send()
        return due

    def forget(self) -> None:
        """Discard all requests after the worker has exited."""
        self._sent.clear()
        self._held.clear()
        self.watch.forget()

    def _send(self) -> None:
        """Send queued requests in order until one must wait."""
        while self._held and not self._must_wait(self._held[0]):
            asked = self._held.popleft()
            if asked.due is not None:
                self._sent.append(asked)
            # Time the request from when it is sent, so that queueing is not charged to the worker.
            if asked.units is not None:
                self.watch.asked(asked.units)
            self.out.append(asked.request)

    def _must_wait(self, asked: _Asked) -> bool:
        is_busy = asked.is_computation and any(sent.is_computation for sent in self._sent)
        return is_busy or asked.waits_for_copy
