"""A simulated cluster of ``SimDaemon``, whose jobs have the ids of their runs."""

from msgspec.structs import replace

from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.testing.cluster import INITIAL_STATE, SimCluster
from greedw_p2p.testing.devices.host import BATCH, SimDaemon
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import NetworkOptions
from greedw_p2p.testing.runner import EPOCHS, SECOND


class DeviceCluster(SimCluster):
    """Its jobs train until they are stopped."""

    def __init__(
        self, hosts: int, seed: int, options: NetworkOptions | None = None, replay: str = ""
    ) -> None:
        self.machines: list[SimDaemon] = []
        self.exclusions: dict[JobId, tuple[NodeId, ...]] = {}
        """The machines that each run does not name."""

        self._next_job: tuple[JobId, tuple[NodeId, ...]] | None = None
        super().__init__(hosts, seed, options, replay)

    def peers_of(self, host: SimDaemon) -> list[SimDaemon]:
        """Return the hosts that are connected to a host."""
        others = (one for one in self.machines if one is not host and one.is_up)
        return [one for one in others if self.connections.is_connected(host.node_id, one.node_id)]

    def is_in_log(self, job: JobId) -> bool:
        """Return whether a job is running or queued."""
        liveness = self.oracle.liveness
        return job == liveness.running_job() or job in liveness.queued_jobs()

    def submit_job(self, host: SimDaemon, job: JobId, late_nodes: tuple[NodeId, ...] = ()) -> None:
        """Submit a job on a host that has granted it the device."""
        host.idle_workers.pop(job, None)
        host.jobs[job] = None
        self._next_job = job, late_nodes
        number = self.machines.index(host)
        self.submit(
            number, samples=100 * BATCH, epochs=EPOCHS, batch=BATCH, alone=True, may_queue=True
        )

    def start_pending(self, host: SimDaemon, job: JobId, start: fx.StartJob) -> None:
        """Submit a pending job."""
        self.submit_job(host, job, start.late_nodes)
        host.call_later(SECOND, lambda: host.post(job, ev.StartEnded()))

    def _submit_spec(self, host: SimHost, spec: JobSpec, *, may_queue: bool) -> JobId:
        assert self._next_job is not None, "submit_job names each job"
        job, late_nodes = self._next_job
        spec = replace(spec, id=job, excluded_nodes=self.exclusions.get(job, ()))
        host.load_for_submission(spec, INITIAL_STATE)
        self.oracle.queue.submissions[self._last_request_id] = job
        fields = self._last_request_id, spec, INITIAL_STATE, host.step_time(spec)
        host.deliver(events.SubmitJob(*fields, may_queue=may_queue, late_nodes=late_nodes))
        return job

    def _create_host(self, number: int) -> SimHost:
        plain = super()._create_host(number)
        host = SimDaemon(plain.node_id, plain.name, plain.address, self.agenda, self, self)
        self.machines.append(host)
        return host
