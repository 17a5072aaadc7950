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

from greedw_p2p.cluster.executor.events import Effect
from greedw_p2p.cluster.executor.requests import (
    Adopt,
    CancelComputation,
    Compute,
    Evaluate,
    Request,
    TrainSegment,
)
from greedw_p2p.cluster.executor.watchdog import WorkerWatchdog
from greedw_p2p.ids import StateDigest


class WorkerState(StrEnum):
    """The availability of a job's worker."""

    ABSENT = "away"
    """No worker has the job loaded; the first worker or a replacement is starting."""

    READY = "able"
    BEHIND = "behind"
    """The worker is available again but is still computing the committed state."""

    SILENT = "silent"
    """The worker has been silent for longer than usual, but may recover."""

    FAILED = "failed"
    """The worker failed permanently. The job's results and snapshots can still be read."""


_CONNECTED_STATES: Final = (WorkerState.READY, WorkerState.BEHIND, WorkerState.SILENT)


@dataclass(slots=True)
class _QueuedRequest:
    """A queued request, with the context of its reply (None if it has no reply)."""

    request: Request
    context: object
    units: int | None
    is_held: bool

    @property
    def is_computation(self) -> bool:
        return isinstance(self.request, Compute | Evaluate | TrainSegment)


class WorkerQueue:
    """The queue of requests to one worker; ``out`` collects the effects for the caller."""

    def __init__(self) -> None:
        self.state = WorkerState.ABSENT
        self.out: list[Effect] = []
        self.watchdog: Final = WorkerWatchdog()
        self._sent: deque[_QueuedRequest] = deque()
        """Requests that were sent and await a reply, oldest first."""

        self._unsent: deque[_QueuedRequest] = deque()
        """Requests that have not been sent yet."""

    @property
    def has_worker(self) -> bool:
        """Whether a worker receives requests; if not, pending work is reissued to the next one."""
        return self.state in _CONNECTED_STATES

    @property
    def unsent_snapshots(self) -> list[StateDigest]:
        """The snapshots that unsent ``Adopt`` requests name."""
        return [q.request.state for q in self._unsent if isinstance(q.request, Adopt)]

    @property
    def awaits_reply(self) -> bool:
        """Whether a reply from the worker is outstanding."""
        return bool(self._sent)

    @property
    def has_samples(self) -> bool:
        """Whether an unanswered request computes any samples."""
        return any(queued.units for queued in (*self._sent, *self._unsent))

    @property
    def next_reply_context(self) -> object:
        """The context of the request that the next reply belongs to."""
        return self._sent[0].context

    def submit(
        self,
        request: Request,
        context: object = None,
        units: int | None = None,
        *,
        is_held: bool = False,
    ) -> None:
        """Queue a request for the running worker, and send it as soon as its turn comes.

        Args:
            request: the request.
            context: the context to return with the reply; None if the request has no reply.
            units: the approximate number of samples, for the watchdog. 0 means no more work than
                the latest computation, and None that the request is not timed.
            is_held: hold this request, and all later ones, until ``release``.
        """
        self._unsent.append(_QueuedRequest(request, context, units, is_held))
        self._send()

    def withdraw(self, context: object) -> bool:
        """Remove the unsent computations with this context; return whether there were any."""
        kept = [a for a in self._unsent if not (a.is_computation and a.context is context)]
        was_queued = len(kept) < len(self._unsent)
        self._unsent = deque(kept)
        self._send()
        return was_queued

    def cancel(self, context: object) -> None:
        """Cancel the computations with this context, whether they are queued or running."""
        self.withdraw(context)
        if any(sent.is_computation and sent.context is context for sent in self._sent):
            self.send_immediately(CancelComputation())

    def send_immediately(self, request: Request) -> None:
        """Send a request immediately, bypassing the queue. It must be one without a reply."""
        self.out.append(request)

    def release(self) -> None:
        """Unblock the requests that were submitted with ``is_held``."""
        for queued in self._unsent:
            queued.is_held = False
        self._send()

    def on_reply(self, compute_us: int = 0) -> object:
        """Record a reply and its compute time, and return the context of its request."""
        self.watchdog.on_reply(compute_us)
        context = self._sent.popleft().context
        self._send()
        return context

    def reset(self) -> None:
        """Discard all requests after the worker has exited."""
        self._sent.clear()
        self._unsent.clear()
        self.watchdog.reset()

    def _send(self) -> None:
        """Send queued requests in order until one must wait."""
        while self._unsent and not self._must_wait(self._unsent[0]):
            queued = self._unsent.popleft()
            if queued.context is not None:
                self._sent.append(queued)
            # Start the timer only now, so that time in the queue does not count as worker silence.
            if queued.units is not None:
                self.watchdog.on_request(queued.units, type(queued.request))
            self.out.append(queued.request)

    def _must_wait(self, queued: _QueuedRequest) -> bool:
        is_busy = queued.is_computation and any(sent.is_computation for sent in self._sent)
        return is_busy or queued.is_held
