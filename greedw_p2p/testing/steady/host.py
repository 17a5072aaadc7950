"""A simulated host that measures its compute times and its traffic."""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.executor.reports import Report, ShareTimed
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId, StateDigest
from greedw_p2p.plan.costs.retention import retained_results
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.testing.attempt import AttemptKey, BulkItem
from greedw_p2p.testing.cluster_services import ClusterServices
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.process import SimProcess
from greedw_p2p.testing.steady.conditions import SteadyConditions
from greedw_p2p.testing.steady.data_plane import SteadyDataPlane
from greedw_p2p.testing.steady.device import Device
from greedw_p2p.testing.steady.network import PROBES, SharedNetwork
from greedw_p2p.testing.steady.process import SteadyProcess
from greedw_p2p.testing.steady.sampler import SimSampler
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.wire.messages import ProbeTiming

SNAPSHOT_BYTES_PER_US: Final = 500


class SteadyHost(SimHost):
    """A host of a steady run, with the identity of ``plain``."""

    def __init__(
        self,
        plain: SimHost,
        services: ClusterServices,
        network: SharedNetwork,
        conditions: SteadyConditions,
        device: Device,
        reports: dict[NodeId, RoundReport],
    ) -> None:
        super().__init__(plain.node_id, plain.name, plain.address, network.agenda, services)
        self.device = device
        self.unit_us, self.apply_us = device.unit_us, device.apply_us
        self.snapshot_us = conditions.state_bytes // SNAPSHOT_BYTES_PER_US
        self.results_kept = retained_results(conditions.result_bytes, conditions.state_bytes)
        self.computed_us: dict[int, int] = {}
        """The time at which this host last finished computing each round."""

        self._data_plane = self.data_plane = SteadyDataPlane(self, device, reports)
        self._network, self._has_traffic = network, False
        self._sampler = SimSampler(self, network)

    def create_process(
        self, spec: JobSpec, memory: SimMemory, state: StateDigest, report: Callable[[Report], None]
    ) -> SimProcess:
        """Return a new worker process that computes on this host's device."""
        return SteadyProcess(self, spec, memory, state, report)

    def step_time(self, spec: JobSpec) -> StepTime:
        """Return the device's step time, with the error of a single measurement."""
        unit_us = self.unit_us * self.device.timing_error
        fixed_us = round(self.device.fixed_units * unit_us) + self.apply_us
        step_us = fixed_us + round(spec.batch * unit_us)
        return StepTime(step_us, fixed_us, solo_us=step_us, apply_us=self.apply_us)

    def timing_report(self, timed: ShareTimed) -> RoundReport:
        """Return the report of a timing, with the device's fixed cost."""
        fixed_units = self.device.fixed_units
        fixed_us = int(timed.compute_us * fixed_units / (fixed_units + timed.units))
        return replace(super().timing_report(timed), fixed_us=fixed_us, apply_us=self.apply_us)

    def record_content(self) -> None:
        """Count a received piece of a transfer as progress."""
        self._past_progress += 1
        self._has_traffic = True

    def deliver(self, event: events.Event) -> None:
        """Deliver an event. The kernel's delivery rate precedes the reply to a probe."""
        if isinstance(event, events.Ticked):
            event, self._has_traffic = replace(event, has_traffic=self._has_traffic), False
        elif isinstance(event, events.MessageReceived):
            if isinstance(event.message, ProbeTiming):
                flow = self._network.flow(self.node_id, event.sender.node, PROBES)
                rate = round(flow.bytes_per_us * 1_000_000)
                super().deliver(events.DeliveryRateSeen(flow.target, rate))
        elif isinstance(event, events.AttemptFinished | events.AttemptAborted):
            self._sampler.finish()
        super().deliver(event)

    def on_bulk_item(self, sender: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Receive an item from a tree neighbor. A paused daemon forwards nothing."""
        receive, self._has_traffic = super().on_bulk_item, True
        self.call_later(0, lambda: receive(sender, attempt, item))

    def _start_worker(self, spec: JobSpec, state: StateDigest) -> SimWorker:
        # A script's job waits until the members report disk space for its kept states.
        self.deliver_later(0, events.StorageReported(spec.id, None))
        return super()._start_worker(spec, state)

    def _perform(self, effect: effects.Effect) -> None:
        if isinstance(effect, effects.BeginAttempt) and effect.kind is EntryKind.ROUND:
            self._sampler.start(effect.plan.nodes)
        elif isinstance(effect, effects.CancelAttempt):
            self._sampler.finish()
        super()._perform(effect)
