"""Transfers of results, states and job data between simulated hosts."""

from collections.abc import Callable
from dataclasses import dataclass

from greedw_p2p.cluster.executor.events import FetchParameters
from greedw_p2p.cluster.node import effects
from greedw_p2p.ids import NodeId
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.job_data import DATA_BYTES
from greedw_p2p.testing.network import SimNetwork

TransferRequest = effects.FetchResult | effects.InstallState | effects.FetchData | FetchParameters
CHANNEL = "content"
PARAMETERS_TIMEOUT_US = 3_000_000
PARAMETERS_POLL_US = 5_000
"""Interval at which a holder checks whether it has applied the round that a peer asks for."""


@dataclass(frozen=True, slots=True)
class _Transfer:
    """A transfer in progress. A later request of the same kind on that host replaces it."""

    request: TransferRequest
    holder: SimHost


class Transfers:
    """Transfers content over the connections between hosts, at the links' bandwidth."""

    def __init__(self, network: SimNetwork, *, result_bytes: int, state_bytes: int) -> None:
        self._network = network
        self._result_bytes = result_bytes
        self._state_bytes = state_bytes
        self._active: dict[tuple[NodeId, type[TransferRequest]], _Transfer] = {}

    def fetch(self, host: SimHost, holder: SimHost, request: effects.FetchResult) -> None:
        """Fetch a result from ``holder``, or fail if it does not have the result."""

        def serve() -> Callable[[], None] | None:
            values = holder.serve(request.digest)
            return None if values is None else lambda: host.on_result_fetched(request, values)

        self._start(host, holder, request, serve, self._result_bytes)

    def install(self, host: SimHost, holder: SimHost, request: effects.InstallState) -> None:
        """Fetch a state from ``holder``, or fail if it does not serve the state."""
        started_us = self._network.agenda.now_us

        def serve() -> Callable[[], None] | None:
            if not holder.states.serves(request.spec.id, request.state):
                return None
            agenda = self._network.agenda
            return lambda: host.on_state_fetched(request, agenda.now_us - started_us)

        self._start(host, holder, request, serve, self._state_bytes)

    def fetch_parameters(self, host: SimHost, holder: SimHost, request: FetchParameters) -> None:
        """Fetch the parameters that ``holder`` publishes, or fail after a timeout."""

        def serve() -> Callable[[], None] | None:
            state = holder.published(request.entry_id)
            return None if state is None else lambda: host.on_parameters_fetched(request, state)

        def time_out() -> None:
            transfer = self._active.get((host.node_id, FetchParameters))
            if transfer is not None and transfer.request is request:
                self.cancel(host, FetchParameters)
                fail(host, request, "it timed out")

        self._start(host, holder, request, serve, self._result_bytes)
        host.call_later(PARAMETERS_TIMEOUT_US, time_out)

    def fetch_data(self, host: SimHost, holder: SimHost, request: effects.FetchData) -> None:
        """Fetch a job's data from ``holder``, or fail if it does not have the data."""
        self._start(
            host, holder, request, lambda: holder.data.serve(host.data.on_fetched), DATA_BYTES
        )

    def cancel_all(self, host: SimHost) -> None:
        """Cancel all transfers to a host, without notifying it."""
        for key in [key for key in self._active if key[0] == host.node_id]:
            del self._active[key]

    def cancel(self, host: SimHost, kind: type[TransferRequest]) -> None:
        """Cancel a host's transfer of one kind, because a later request replaces it."""
        self._active.pop((host.node_id, kind), None)

    def abort(self, receiver: SimHost, sender: SimHost, reason: str) -> None:
        """Fail all transfers from ``sender`` to ``receiver``."""
        for kind in (effects.FetchResult, effects.InstallState, effects.FetchData, FetchParameters):
            transfer = self._active.get((receiver.node_id, kind))
            if transfer is not None and transfer.holder is sender:
                del self._active[receiver.node_id, kind]
                fail(receiver, transfer.request, reason)

    def _start(
        self,
        host: SimHost,
        holder: SimHost,
        request: TransferRequest,
        serve: Callable[[], Callable[[], None] | None],
        nbytes: int,
    ) -> None:
        transfer = _Transfer(request, holder)
        key = (host.node_id, type(request))
        self._active[key] = transfer

        def finish(action: Callable[[], None] | None) -> None:
            if self._active.get(key) is not transfer:
                return
            del self._active[key]
            if action is None:
                fail(host, request, "it does not have the bytes")
            else:
                action()

        def respond() -> None:
            action = serve()
            if action is None and isinstance(request, FetchParameters):
                if self._active.get(key) is transfer:
                    holder.call_later(PARAMETERS_POLL_US, respond)
                return
            self._send(
                host, holder, request, 0 if action is None else nbytes, lambda: finish(action)
            )

        def on_request() -> None:
            if isinstance(request, effects.InstallState):
                state = request.state
                holder.call_later(0, lambda: holder.states.after_saving(state, respond))
            else:
                holder.call_later(0, respond)

        self._network.send(host.node_id, holder.node_id, "control", on_request)

    def _send(
        self,
        host: SimHost,
        holder: SimHost,
        request: TransferRequest,
        nbytes: int,
        finish: Callable[[], None],
    ) -> None:
        """Send the response to a request, and call ``finish`` when its last byte has arrived."""
        self._network.send(holder.node_id, host.node_id, CHANNEL, finish, nbytes=nbytes)


def fail(host: SimHost, request: TransferRequest, reason: str) -> None:
    """Notify a host that a requested transfer failed."""
    if isinstance(request, effects.InstallState):
        host.on_state_fetch_failed(request, reason)
    elif isinstance(request, effects.FetchData):
        host.data.on_fetch_failed(request, reason)
    elif isinstance(request, FetchParameters):
        host.on_parameters_fetched(request, None)
    else:
        host.on_result_fetch_failed(request, reason)
