"""Transfers of results, states and job data between simulated hosts."""

from collections.abc import Callable
from dataclasses import dataclass

from greedw_p2p.ids import NodeId
from greedw_p2p.node import effects
from greedw_p2p.testing.data import DATA_BYTES
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import SimNetwork

Order = effects.FetchResult | effects.InstallState | effects.FetchData
CHANNEL = "content"


@dataclass(frozen=True, slots=True)
class _Transfer:
    """A transfer in progress. A later request of the same kind on that host replaces it."""

    order: Order
    holder: SimHost


class Transfers:
    """Transfers content over the connections between hosts, at the links' bandwidth."""

    def __init__(self, network: SimNetwork, *, result_bytes: int, state_bytes: int) -> None:
        self._network = network
        self._result_bytes = result_bytes
        self._state_bytes = state_bytes
        self._under_way: dict[tuple[NodeId, type[Order]], _Transfer] = {}

    def fetch(self, host: SimHost, holder: SimHost, order: effects.FetchResult) -> None:
        """Fetch a result from ``holder``, or fail if it does not have the result."""

        def serve() -> Callable[[], None] | None:
            values = holder.serve(order.digest)
            return None if values is None else lambda: host.fetched(order, values)

        self._begin(host, holder, order, serve, self._result_bytes)

    def install(self, host: SimHost, holder: SimHost, order: effects.InstallState) -> None:
        """Fetch a state from ``holder``, or fail if it does not serve the state."""
        began_us = self._network.agenda.now_us

        def serve() -> Callable[[], None] | None:
            if not holder.states.serves(order.spec.id, order.state):
                return None
            now = self._network.agenda
            return lambda: host.installed(order, now.now_us - began_us)

        self._begin(host, holder, order, serve, self._state_bytes)

    def fetch_data(self, host: SimHost, holder: SimHost, order: effects.FetchData) -> None:
        """Fetch a job's data from ``holder``, or fail if it does not have the data."""
        self._begin(host, holder, order, lambda: holder.data.served(host.data.fetched), DATA_BYTES)

    def forget(self, host: SimHost) -> None:
        """Cancel all transfers to a host, without notifying it."""
        for key in [key for key in self._under_way if key[0] == host.node_id]:
            del self._under_way[key]

    def replace(self, host: SimHost, kind: type[Order]) -> None:
        """Cancel a host's transfer of one kind, because a later request replaces it."""
        self._under_way.pop((host.node_id, kind), None)

    def given_up(self, near: SimHost, far: SimHost, reason: str) -> None:
        """Fail all transfers from ``far`` to ``near``."""
        for kind in (effects.FetchResult, effects.InstallState, effects.FetchData):
            transfer = self._under_way.get((near.node_id, kind))
            if transfer is not None and transfer.holder is far:
                del self._under_way[near.node_id, kind]
                fail(near, transfer.order, reason)

    def _begin(
        self,
        host: SimHost,
        holder: SimHost,
        order: Order,
        serve: Callable[[], Callable[[], None] | None],
        nbytes: int,
    ) -> None:
        transfer = _Transfer(order, holder)
        key = (host.node_id, type(order))
        self._under_way[key] = transfer

        def end(action: Callable[[], None] | None) -> None:
            if self._under_way.get(key) is not transfer:
                return
            del self._under_way[key]
            if action is None:
                fail(host, order, "it does not have the bytes")
            else:
                action()

        def answer() -> None:
            action = serve()
            size = 0 if action is None else nbytes
            self._network.send(
                holder.node_id, host.node_id, CHANNEL, lambda: end(action), nbytes=size
            )

        def ask() -> None:
            holder.when_running(0, answer)

        self._network.send(host.node_id, holder.node_id, "control", ask)


def fail(host: SimHost, order: Order, reason: str) -> None:
    """Notify a host that a requested transfer failed."""
    if isinstance(order, effects.InstallState):
        host.not_installed(order, reason)
    elif isinstance(order, effects.FetchData):
        host.data.not_fetched(order, reason)
    else:
        host.fetch_failed(order, reason)
