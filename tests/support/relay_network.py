"""A harness network with one relay in front of each daemon. It needs no privileges.

The relays run in their own thread, so a test can sleep or block without stopping traffic.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from itertools import combinations
from typing import Final, TypeVar

import uvloop

from greedw_daemon.harness.process import DaemonProcess
from greedw_p2p.config import Address
from tests.support.relay import Relay, RelayBandwidthLimit, RelayPath

CHANGE_TIMEOUT_S: Final = 10.0
"""Timeout for applying a change. The relay thread only forwards traffic and never blocks long."""

ResultT = TypeVar("ResultT")


class RelayNetwork:
    """A relay for each named daemon, and the paths between every pair of daemons."""

    def __init__(self, names: Iterable[str]) -> None:
        """Start the relays. ``close`` stops them."""
        self._paths: dict[tuple[str, str], RelayPath] = {}
        self._up: dict[str, RelayBandwidthLimit] = {}
        self._down: dict[str, RelayBandwidthLimit] = {}
        self._relays: dict[str, Relay] = {}
        self._loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="network", daemon=True)
        self._thread.start()
        for name in names:
            self._change(partial(self._start_relay, name))

    def address_of(self, name: str) -> Address:
        """Return the address that peers of the named daemon must dial."""
        return self._relays[name].address

    def before_start(self, daemon: DaemonProcess) -> None:
        """Configure a daemon to advertise its relay's address."""
        daemon.options = ["--advertise", str(self.address_of(daemon.name))]

    def after_start(self, name: str, listening: Address) -> None:
        """Point the relay at the daemon's listen address, which may change on each start."""
        self._change(lambda: self._relays[name].set_target(listening))

    def partition(self, *groups: Iterable[str]) -> None:
        """Silently block all traffic between the groups. Traffic within a group is unaffected."""
        for one, other in combinations([list(group) for group in groups], 2):
            self.hold(one, other)
            self.hold(other, one)

    def hold(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Silently block traffic from the sources to the targets, in that direction only."""
        self._change_paths(sources, targets, RelayPath.hold)

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Reset all connections between sources and targets, and refuse new ones."""

        def close(path: RelayPath) -> None:
            path.is_cut = True

        self._change_paths(sources, targets, close)
        self._change(self._reset_cut_connections)

    def delay(self, sources: Iterable[str], targets: Iterable[str], seconds: float) -> None:
        """Add ``seconds`` of latency from the sources to the targets."""

        def delay(path: RelayPath) -> None:
            path.delay_s = seconds

        self._change_paths(sources, targets, delay)

    def limit(self, name: str, mbit_per_s: float) -> None:
        """Limit the named daemon's bandwidth in each direction; 0 removes the limit."""

        def change() -> None:
            for limits in (self._up, self._down):
                self._limit(limits, name).bytes_per_s = mbit_per_s * 1e6 / 8

        self._change(change)

    def heal(self) -> None:
        """Remove all partitions, holds, cuts and delays. Bandwidth limits stay in place."""
        self._change(self._heal)

    def close(self) -> None:
        """Close all relays and stop the thread."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(self._close(), self._loop).result(CHANGE_TIMEOUT_S)
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(CHANGE_TIMEOUT_S)

    # -- called on the relay thread ---------------------------------------------------------------

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()

    def _start_relay(self, name: str) -> None:
        self._relays[name] = relay = Relay(name, self._path)
        relay.serve()

    def _path(self, source: str, target: str) -> RelayPath:
        path = self._paths.get((source, target))
        if path is None:
            path = RelayPath(self._limit(self._up, source), self._limit(self._down, target))
            self._paths[source, target] = path
        return path

    def _limit(self, limits: dict[str, RelayBandwidthLimit], name: str) -> RelayBandwidthLimit:
        return limits.setdefault(name, RelayBandwidthLimit())

    def _heal(self) -> None:
        for path in self._paths.values():
            path.is_cut = False
            path.delay_s = 0.0
            path.release()

    def _reset_cut_connections(self) -> None:
        for relay in self._relays.values():
            relay.reset_cut_connections()

    async def _close(self) -> None:
        for relay in self._relays.values():
            await relay.close()

    # -- called from other threads ----------------------------------------------------------------

    def _change_paths(
        self, sources: Iterable[str], targets: Iterable[str], change: Callable[[RelayPath], None]
    ) -> None:
        pairs = [(s, t) for s in list(sources) for t in targets if s != t]

        def change_all() -> None:
            for source, target in pairs:
                change(self._path(source, target))

        self._change(change_all)

    def _change(self, change: Callable[[], ResultT]) -> ResultT:
        """Run ``change`` on the relay thread, which owns all state, and wait for its result."""
        done: Future[ResultT] = Future()

        def apply() -> None:
            try:
                done.set_result(change())
            except BaseException as error:  # noqa: BLE001 - re-raised in the caller
                done.set_exception(error)

        self._loop.call_soon_threadsafe(apply)
        return done.result(CHANGE_TIMEOUT_S)
