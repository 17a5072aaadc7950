"""A simulated cluster of steady hosts on a network with shared links."""

import functools
import random
from typing import Final

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.testing.attempt import AttemptKey, BulkItem
from greedw_p2p.testing.cluster import FORMATION_TIMEOUT_US, SimCluster
from greedw_p2p.testing.connections import BULK
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import NetworkOptions, SimNetwork
from greedw_p2p.testing.steady.conditions import SteadyConditions
from greedw_p2p.testing.steady.device import Device
from greedw_p2p.testing.steady.host import SteadyHost
from greedw_p2p.testing.steady.network import PROBES, SharedNetwork
from greedw_p2p.testing.steady.transfers import PiecewiseTransfers
from greedw_p2p.testing.transfers import Transfers
from greedw_p2p.wire.messages import ProbeChunk

LATENCY: Final = NetworkOptions(delay_us_min=200, delay_us_max=600, jitter_us_max=200)

PROBING_US_PER_HOST: Final = 3_000_000
"""The time for the initial probes of all links, before the job is submitted."""


class SteadyCluster(SimCluster):
    """The cluster that ``conditions`` describe."""

    def __init__(self, conditions: SteadyConditions) -> None:
        self.conditions: Final = conditions
        self.steady_hosts: Final[dict[NodeId, SteadyHost]] = {}
        self._reports: dict[NodeId, RoundReport] = {}
        super().__init__(len(conditions.speeds), conditions.seed, LATENCY, conditions.replay)
        for number, mbit in enumerate(conditions.mbit):
            self.set_bandwidth(number, mbit)

    def form_and_probe(self, count: int) -> None:
        """Form a cluster of the first hosts, and let it measure its links."""
        numbers = range(count)
        self.found()
        self.run_for(TICK_US)
        for number in numbers[1:]:
            self.join(number)
        self.run_until(lambda: self.are_members(*numbers), within_us=FORMATION_TIMEOUT_US)
        self.run_for(PROBING_US_PER_HOST * count)

    def computed_us(self, round_number: int) -> int:
        """Return the time at which the last host finished computing a round, or 0."""
        return max(host.computed_us.get(round_number, 0) for host in self.steady_hosts.values())

    def set_bandwidth(self, number: int, mbit: float) -> None:
        """Set the bandwidth of a host's uplink and downlink."""
        self._shared_network.set_bandwidth(self.hosts[number].node_id, mbit)

    def set_slowdown(self, number: int, factor: float) -> None:
        """Make a host's next passes take ``factor`` times as long as in its conditions."""
        host = self.steady_hosts[self.hosts[number].node_id]
        host.device.slowdown = factor
        host.unit_us = host.device.unit_us
        host.apply_us = host.device.apply_us

    def submit_script(self) -> JobId:
        """Submit the job of the conditions, and return its id."""
        self._last_request_id += 1
        submitter = self.hosts[self.conditions.submitter]
        return self._submit_spec(submitter, self.job_spec(), may_queue=False)

    def job_spec(self) -> JobSpec:
        """Return the job that ``submit_script`` submits."""
        return self.conditions.job_spec()

    def send_control(self, host: SimHost, effect: effects.Send) -> None:
        """Send a control message. Only the pieces of a probe use bandwidth."""
        message, target = effect.message, self._by_node[effect.to.node]
        if not isinstance(message, ProbeChunk):
            super().send_control(host, effect)
        elif host.node is not None and self.connections.is_connected(host.node_id, target.node_id):
            event = events.MessageReceived(host.member.id, host.node.lineage, message)
            deliver = functools.partial(target.deliver, event)
            self.network.send(host.node_id, target.node_id, PROBES, deliver, message.size)

    def send_bulk(self, host: SimHost, to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        nbytes = self.steady_hosts[host.node_id].data_plane.record_sent(item)
        deliver = functools.partial(self._by_node[to].on_bulk_item, host.node_id, attempt, item)
        self.network.send(host.node_id, to, BULK, deliver, nbytes)

    def _create_network(self, rng: random.Random, options: NetworkOptions) -> SimNetwork:
        self._shared_network = SharedNetwork(self.agenda, rng, options)
        return self._shared_network

    def _create_transfers(self) -> Transfers:
        conditions = self.conditions
        return PiecewiseTransfers(
            self.network, result_bytes=conditions.result_bytes, state_bytes=conditions.state_bytes
        )

    def _create_device(self, number: int) -> Device:
        return Device(self.conditions, number)

    def _create_host(self, number: int) -> SimHost:
        plain, device = super()._create_host(number), self._create_device(number)
        host = SteadyHost(plain, self, self._shared_network, self.conditions, device, self._reports)
        self.steady_hosts[host.node_id] = host
        return host
