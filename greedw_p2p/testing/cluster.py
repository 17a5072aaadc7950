"""A simulated cluster in one process: real nodes, virtual time, seeded delays and faults.

The same seed produces the same sequence of effects, and therefore the same trace digest.
"""

import functools
import random
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from greedw_p2p.cluster.executor.events import FetchParameters, SegmentEnded
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.context import Boot
from greedw_p2p.cluster.node.status import JobStatus, NodeStatus
from greedw_p2p.config import Address, Config
from greedw_p2p.description.mode import ExecutionMode, LocalSgd, OpenChoice, PlanStyle
from greedw_p2p.description.spec import JobSizes, JobSpec
from greedw_p2p.description.tasks import TrainingTask, UpdateRule
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import (
    ClusterId,
    ContentDigest,
    EntryIndex,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.limits import TICK_US
from greedw_p2p.testing.arithmetic import SIM_VALUES
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt
from greedw_p2p.testing.connections import BULK, Connections
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import Agenda, NetworkOptions, SimNetwork
from greedw_p2p.testing.oracle import Oracle, ViolationError
from greedw_p2p.testing.outbox import SendToSelf
from greedw_p2p.testing.trace import Trace
from greedw_p2p.testing.transfers import Transfers
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.wire.messages import StealingMessage

CLUSTER: Final = ClusterId("c" * 32)
INITIAL_STATE: Final = StateDigest(b"initial state 00")
RESULT_BYTES: Final = 300_000
STATE_BYTES: Final = 600_000
JOB_SIZES: Final = JobSizes(796_992, 212_736, 796_992, 796_992)
"""The sizes of Mnist-2NN with momentum, which the planner assumes."""

VALUE_BYTES: Final = RESULT_BYTES // SIM_VALUES
INSTALL_US: Final = 2_000
"""Time to install a state that is already in the host's memory or on its disk."""

REINCARNATION_US: Final = 5_000
FORMATION_TIMEOUT_US: Final = 30_000_000
POLL_INTERVAL_US: Final = 5_000


class FaultHooks:
    """Hooks for injecting faults at protocol steps. This base class injects none."""

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Inject faults before an effect is performed; return False if the host crashed."""
        return True

    def after(self, host: SimHost, effect: effects.Effect) -> None:
        """Inject faults after an effect was performed."""

    def at_step(self, host: SimHost, step: str) -> bool:
        """Inject faults at a step that is not an effect; return False if the host crashed."""
        return True


class SimCluster:
    """Hosts, network, virtual time and oracle. Host 0 founds the cluster; the others join."""

    def __init__(
        self, hosts: int, seed: int, options: NetworkOptions | None = None, replay: str = ""
    ) -> None:
        self.seed = seed
        self.rng = random.Random(seed)  # noqa: S311 - not used for cryptography
        self.agenda = Agenda()
        self.network = self._create_network(random.Random(seed + 1), options or NetworkOptions())  # noqa: S311
        self.hosts = [self._create_host(number) for number in range(hosts)]
        replay_command = replay or f"SimCluster({hosts}, seed={seed})"
        self.oracle = Oracle(
            lambda: f"replay: {replay_command}", self.hosts, self.network.is_blocked
        )
        self._by_node = {host.node_id: host for host in self.hosts}
        self.loses: Callable[[SimHost, effects.Send], bool] = lambda _host, _send: False
        """Predicate that selects control messages to drop, as a broken connection would."""

        self.fault_hooks: FaultHooks = FaultHooks()
        self.transfers = self._create_transfers()
        self.connections = Connections(self.network, self.transfers, self._by_node, self.rng)
        self._last_request_id = 0
        self._trace = Trace()
        self._lineage = LineageId(f"{seed % 2**64:032x}")

    @classmethod
    def formed(cls, hosts: int, seed: int, options: NetworkOptions | None = None) -> "SimCluster":
        """Return a cluster in which all hosts are members."""
        cluster = cls(hosts, seed, options)
        cluster.found()
        cluster.run_for(TICK_US)
        for number in range(1, hosts):
            cluster.join(number)
        cluster.run_until(
            lambda: cluster.are_members(*range(hosts)), within_us=FORMATION_TIMEOUT_US
        )
        return cluster

    # -- controlling the cluster ---------------------------------------------------------------

    def found(self) -> SimHost:
        """Start host 0 as the founder."""
        founder = self.hosts[0]
        founder.disk.incarnation = 1
        config = Config((founder.member,))
        self.oracle.on_founded(self._lineage, config)
        self._start(
            founder, Boot(CLUSTER, "sim", DurableState(self._lineage, EntryIndex(0), config), ())
        )
        return founder

    def join(self, number: int) -> None:
        """Start a host as a joining node whose contacts are the running hosts."""
        host = self.hosts[number]
        contacts = tuple(h.member for h in self.hosts if h.is_up and h is not host)
        host.disk.incarnation += 1
        self._start(
            host, Boot(CLUSTER, "sim", DurableState(self._lineage, EntryIndex(0), None), contacts)
        )

    def restart(self, number: int) -> None:
        """Restart a stopped host from its disk, as a new incarnation."""
        self._start_next_incarnation(self.hosts[number])

    def crash(self, number: int) -> None:
        """Kill a host's process, which closes its connections and discards its memory."""
        host = self.hosts[number]
        host.crash()
        self.connections.on_process_exit(host)

    def lose_power(self, number: int, *, torn: bool = True) -> None:
        """Cut a host's power. Peers are not notified, and unsynced writes may be torn."""
        host = self.hosts[number]
        host.crash()
        host.is_powered_off = True
        if torn:
            host.disk.lose_power(self.rng)
        self.connections.on_power_loss(host)

    def pause(self, number: int, for_us: int) -> None:
        """Suspend a host's process for ``for_us`` microseconds; its connections stay open."""
        self.hosts[number].pause(self.agenda.now_us + for_us)

    def drop_connection(self, one: int, other: int) -> None:
        """Reset the control connection between two hosts."""
        self.connections.reset(self.hosts[one].node_id, self.hosts[other].node_id)

    def drop_bulk(self, one: int, other: int) -> None:
        """Reset the bulk connection between two hosts, which fails any attempt that uses it."""
        self.connections.reset_bulk(self.hosts[one].node_id, self.hosts[other].node_id)

    def block(self, one: int, other: int) -> None:
        """Block the traffic from one host to another; their connections stay open."""
        self.network.block(self.hosts[one].node_id, self.hosts[other].node_id)

    def unblock(self, one: int, other: int) -> None:
        """Unblock the traffic from one host to another; held messages are delivered first."""
        self.network.unblock(self.hosts[one].node_id, self.hosts[other].node_id)

    def leave(self, number: int) -> int:
        """Ask a host to leave, and return the request id."""
        self._last_request_id += 1
        self.hosts[number].deliver(events.Leave(self._last_request_id))
        return self._last_request_id

    def submit(
        self,
        number: int,
        *,
        samples: int = 64,
        epochs: int = 2,
        batch: int = 16,
        style: PlanStyle = PlanStyle.AUTO,
        micro_batch_size: int = 1,
        stealing: bool = True,
        alone: bool = False,
        data_dir: str = "",
        may_queue: bool = False,
        fastest: bool = False,
        auto_steps: bool = False,
        local: LocalSgd | None = None,
        without: Collection[int] = (),
        unsuitable: Collection[int] = (),
    ) -> JobId:
        """Submit a job on a host, and return its id.

        ``batch`` is the size of a round. With ``local``, each micro-batch of it is a step. The job
        excludes the hosts in ``without``, and those in ``unsuitable`` refuse it for their devices.
        """
        self._last_request_id += 1
        if local is not None:
            local = msgspec.structs.replace(local, round_steps=-(-batch // micro_batch_size))
            batch = micro_batch_size
        choice = OpenChoice(may_quantize=fastest, rounds_min=int(auto_steps))
        spec = JobSpec(
            id=JobId(f"sim-{self._last_request_id}"),
            kind="mnist-2nn",
            data_dir=data_dir,
            data_digest=ContentDigest(b"data"),
            samples=samples,
            held_out=8,
            epochs=epochs,
            batch=batch,
            task=TrainingTask(self.seed % 2**32, UpdateRule(0.1, 0.9)),
            mode=ExecutionMode(
                local=local,
                micro_batch_size=micro_batch_size,
                plan=style,
                solo_enabled=alone,
                stealing=stealing,
                choice=choice if fastest or auto_steps else None,
                is_fastest=fastest,
            ),
            sizes=JOB_SIZES,
            excluded_nodes=tuple(sorted(self.hosts[n].node_id for n in without)),
        )
        for other in unsuitable:
            self.hosts[other].data.unsuitable_jobs.add(spec.id)
        return self._submit_spec(self.hosts[number], spec, may_queue=may_queue)

    def _submit_spec(self, host: SimHost, spec: JobSpec, *, may_queue: bool) -> JobId:
        host.load_for_submission(spec, INITIAL_STATE)
        step_time = host.step_time(spec)
        request, rounding = self._last_request_id, host.program.rounding
        self.oracle.queue.submissions[request] = spec.id
        fields = request, spec, INITIAL_STATE, step_time, rounding
        host.deliver(events.SubmitJob(*fields, may_queue=may_queue))
        return spec.id

    def evict(self, number: int, victim: int) -> int:
        """Ask a host to evict another host permanently, and return the request id."""
        self._last_request_id += 1
        victim_name = self.hosts[victim].name
        self.hosts[number].deliver(events.EvictMember(self._last_request_id, victim_name))
        return self._last_request_id

    def choose_tie_breaker(self, number: int, name_or_id: str) -> int:
        """Ask a host to give a node the tie-breaking vote, and return the request id."""
        self._last_request_id += 1
        self.hosts[number].deliver(events.ChooseTieBreaker(self._last_request_id, name_or_id))
        return self._last_request_id

    def stop_job(self, number: int, job: JobId) -> int:
        """Ask a host to stop a job, and return the request id."""
        self._last_request_id += 1
        self.hosts[number].deliver(events.StopJob(self._last_request_id, job))
        return self._last_request_id

    def run_for(self, duration_us: int) -> None:
        """Advance virtual time by ``duration_us`` microseconds."""
        self.run_until(lambda: False, within_us=duration_us, demand=False)

    def run_until(
        self, condition: Callable[[], bool], *, within_us: int, demand: bool = True
    ) -> bool:
        """Run until the condition holds or the time is up, and return whether it holds.

        Raises:
            ViolationError: ``demand`` is set and the condition did not hold within ``within_us``.
        """
        deadline_us = self.agenda.now_us + within_us
        while not condition():
            # Poll at intervals: conditions inspect every host, and most events do not affect them.
            polled_us = self.agenda.now_us
            while self.agenda.now_us < polled_us + POLL_INTERVAL_US:
                running = self.agenda.step()
                if self.agenda.now_us <= deadline_us and running:
                    continue
                if not running:
                    self.agenda.now_us = max(self.agenda.now_us, deadline_us)
                if demand and not condition():
                    raise ViolationError(f"stalled for {within_us / 1e6} s\n{self.describe()}")
                return condition()
        return True

    # -- inspecting the cluster ----------------------------------------------------------------

    def status(self, number: int) -> NodeStatus:
        """Return the status that a host reports."""
        node = self.hosts[number].node
        assert node is not None, f"host {number} is down"
        return node.status(self.agenda.now_us)

    def statuses(self) -> list[NodeStatus]:
        """Return the status of every running host."""
        return [self.status(n) for n, host in enumerate(self.hosts) if host.is_up]

    def are_members(self, *numbers: int) -> bool:
        """Return whether each of these hosts sees exactly these hosts as the members."""
        # Avoid building a status: this runs every few events, and would dominate the run time.
        expected = {self.hosts[n].node_id for n in numbers}
        nodes = (self.hosts[n].node for n in numbers)
        return all(
            node is not None
            and node.ledger is not None
            and expected == set(node.ledger.config.nodes)
            for node in nodes
        )

    def jobs(self, number: int) -> tuple[JobStatus, ...]:
        """Return the jobs in a host's status, newest last."""
        node = self.hosts[number].node
        assert node is not None, f"host {number} is down"
        return node.jobs(self.agenda.now_us)

    def job_state(self, number: int) -> str:
        """Return the state of the newest job on a host, or an empty string if it has none."""
        jobs = self.jobs(number)
        return jobs[-1].state if jobs else ""

    def trace_digest(self) -> str:
        """Return the digest of all effects so far, including their times and hosts."""
        return self._trace.hexdigest()

    def describe(self) -> str:
        """Return the time, the seed and the status of each running host, for error messages."""
        lines = [f"t={self.agenda.now_us / 1e6:.3f} s, seed={self.seed}"]
        for status in self.statuses():
            jobs = [(job.id, job.state, job.round, job.reason) for job in status.jobs]
            lines.append(f"{status.name}: {status.state} entry {status.committed} {jobs}")
            lines.append(f"    pause: {status.pause!r}")
        return "\n".join(lines)

    # -- services for hosts (``ClusterServices``) ---------------------------------------------

    def send_control(self, host: SimHost, effect: effects.Send) -> None:
        """Send a control message in order, or drop it if the hosts are not connected."""
        assert host.node is not None, "only a running node sends messages"
        target = self._by_node[effect.to.node]
        sender, lineage = host.member.id, host.node.lineage
        self.oracle.on_send(host, lineage, effect.message)
        if not self.connections.is_connected(host.node_id, target.node_id):
            return
        if self.loses(host, effect):
            return

        def deliver() -> None:
            if target.is_up and target.member.id == effect.to:
                target.deliver(events.MessageReceived(sender, lineage, effect.message))

        self.connections.send(host.node_id, target.node_id, deliver)

    def send_bulk(self, host: SimHost, to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        target = self._by_node[to]
        sender = host.node_id
        nbytes = VALUE_BYTES * len(item.content) if isinstance(item.content, tuple) else 0
        deliver = functools.partial(target.on_bulk_item, sender, attempt, item)
        self.network.send(sender, to, BULK, deliver, nbytes)

    def tell(self, host: SimHost, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message on the control connection, if there is one."""
        target, sender = self._by_node[to.node], host.member.id
        if not self.connections.is_connected(host.node_id, target.node_id):
            return

        def deliver() -> None:
            if target.is_up and target.member.id == to:
                target.on_stealing_message(sender, message)

        self.connections.send(host.node_id, target.node_id, deliver)

    def trained_alone(self, host: SimHost, effect: SegmentEnded) -> None:
        """Report a host's finished solo segment to the oracle."""
        self.oracle.on_solo_segment(host, effect)

    def refused(self, host: SimHost, reason: str) -> None:
        """Report to the oracle that a host rejected a partial sum."""
        self.oracle.on_rejected_sum(host, reason)

    def dial(self, host: SimHost, effect: effects.Dial) -> None:
        """Connect two hosts after the dial delay, if the target is running."""
        self.connections.dial(host, self._by_node[effect.node])

    def give_up_on(self, host: SimHost, effect: effects.GiveUpOn) -> None:
        """Abort a host's transfers with one incarnation of a peer."""
        self.connections.abort_transfers(host, effect)

    def coming_to(self, host: SimHost) -> set[NodeId]:
        """Return the hosts from which this host is currently receiving bulk data."""
        return self.network.active_senders_to(host.node_id)

    def fetch(self, host: SimHost, effect: effects.FetchResult) -> None:
        """Fetch a result from its holder, or fail if the hosts are not connected."""
        holder = self._by_node[effect.holder]
        if not self.connections.is_connected(host.node_id, holder.node_id):
            host.on_result_fetch_failed(effect, "not connected")
            return
        self.transfers.fetch(host, holder, effect)

    def fetch_parameters(self, host: SimHost, effect: FetchParameters) -> None:
        """Fetch a reference member's parameters, or fail if the hosts are not connected."""
        holder = self._by_node[effect.holder]
        if not self.connections.is_connected(host.node_id, holder.node_id):
            host.on_parameters_fetched(effect, None)
            return
        self.transfers.fetch_parameters(host, holder, effect)

    def applied(self, host: SimHost, worker: SimWorker, event: events.StateApplied) -> None:
        """Report a host's state after an entry to the oracle."""
        self.oracle.on_state_applied(host, worker, event)

    def fetch_data(self, host: SimHost, effect: effects.FetchData) -> None:
        """Fetch a job's data from its holder, or fail if the hosts are not connected."""
        assert effect.holder is not None, "the request names a holder"
        holder = self._by_node[effect.holder]
        if not self.connections.is_connected(host.node_id, holder.node_id):
            host.data.on_fetch_failed(effect, "not connected")
            return
        self.transfers.fetch_data(host, holder, effect)

    def serves_queued(self, host: SimHost, source: NodeId, job: JobId) -> bool:
        """Return whether a host can fetch a queued job's files from ``source``."""
        holder = self._by_node[source]
        is_connected = holder.is_up and self.connections.is_connected(host.node_id, source)
        return is_connected and job in holder.disk.queued_jobs

    def install(self, host: SimHost, effect: effects.InstallState) -> None:
        """Install a state from this host's own memory or disk, or else fetch it from a peer."""
        self.transfers.cancel(host, effects.InstallState)
        if host.states.has(effect.spec.id, effect.state):
            host.call_later(INSTALL_US, functools.partial(host.on_state_fetched, effect, 0))
            return
        holder = self._by_node[effect.holder]
        if not self.connections.is_connected(host.node_id, holder.node_id):
            host.on_state_fetch_failed(effect, "not connected")
            return
        self.transfers.install(host, holder, effect)

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return a host's CPU limit, in percent."""
        return self._by_node[node].allowed_percent

    def unit_us_of(self, node: NodeId) -> int:
        """Return a host's compute time per sample, in microseconds."""
        return self._by_node[node].unit_us

    def fault_at(self, node: NodeId) -> tuple[str, Diagnosis]:
        """Return the program error of a host's latest share, for its round report."""
        program = self._by_node[node].program
        return program.fault, program.diagnosis

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a host computes finite gradients in a round."""
        host = self._by_node[node]
        is_faulty = round_number in host.program.faulty_rounds
        return not is_faulty and round_number not in host.infinite_rounds

    def ended(self, host: SimHost) -> None:
        """Close a stopped host's connections, after the messages in flight are delivered."""
        self.connections.on_process_exit(host)

    def on_reincarnation(self, host: SimHost) -> None:
        """Restart a host that stopped in order to start a new incarnation."""
        self.connections.on_process_exit(host)
        incarnation = host.member

        def restart() -> None:
            if not host.is_up and host.member == incarnation:
                self._start_next_incarnation(host)

        self.agenda.after(REINCARNATION_US, restart)

    def before(self, host: SimHost, effect: effects.Effect) -> bool:
        """Run the fault hook before an effect; return False if the host crashed."""
        return self.fault_hooks.before(host, effect)

    def at_step(self, host: SimHost, step: str) -> bool:
        """Run the fault hook at a non-effect step; return False if the host crashed."""
        if step == "checkpoint":
            self.oracle.on_disk_changed(host)
        return self.fault_hooks.at_step(host, step)

    def saved(self, host: SimHost, index: EntryIndex) -> None:
        """Report to the oracle that a host has written a checkpoint."""
        self.oracle.on_checkpoint_written(host, index)

    def own_message(self, host: SimHost, effect: SendToSelf) -> None:
        """Report to the oracle a message that a node sent to itself."""
        self.oracle.on_send(host, effect.lineage, effect.message)

    def summed(self, host: SimHost, attempt: SimAttempt) -> None:
        """Report a host's partial sum to the oracle, then run the fault hook."""
        self.oracle.on_partial_sum(host, attempt)
        self.fault_hooks.at_step(host, "computed")

    def observe(self, host: SimHost, effect: effects.Effect, lineage: LineageId) -> None:
        """Pass a performed effect to the trace, the oracle and the fault hook."""
        self._trace.add(self.agenda.now_us, host.node_id, effect)
        self.oracle.on_effect(host, lineage, effect)
        self.fault_hooks.after(host, effect)

    # -- internals -----------------------------------------------------------------------------

    def _create_network(self, rng: random.Random, options: NetworkOptions) -> SimNetwork:
        return SimNetwork(self.agenda, rng, options)

    def _create_transfers(self) -> Transfers:
        return Transfers(self.network, result_bytes=RESULT_BYTES, state_bytes=STATE_BYTES)

    def _create_host(self, number: int) -> SimHost:
        node_id = NodeId(f"{random.Random(self.seed * 1000 + number).getrandbits(128):032x}")  # noqa: S311
        address = Address(f"10.0.{number // 250}.{number % 250 + 1}", 7946)
        return SimHost(node_id, f"host-{number}", address, self.agenda, self)

    def _start_next_incarnation(self, host: SimHost) -> None:
        """Start a new incarnation of a host from its disk."""
        durable = host.disk.durable
        assert durable is not None, "the host was started before"
        known = {} if host.boot is None else {m.node: m for m in host.boot.contacts}
        if durable.config is not None:
            known |= {m.node: m for m in durable.config.members}
        if durable.accepted is not None:
            known |= {m.node: m for m in durable.accepted.config.members}
        known.pop(host.node_id, None)
        contacts = tuple(known[node] for node in sorted(known))
        history = [durable.lineage, *(a.lineage for a in reversed(durable.ancestors))]
        checkpoints = (host.disk.newest_checkpoint(lineage) for lineage in history)
        checkpoint = next((c for c in checkpoints if c is not None), None)
        host.disk.incarnation += 1
        self._start(host, Boot(CLUSTER, "sim", durable, contacts, checkpoint))

    def _start(self, host: SimHost, boot: Boot) -> None:
        self.connections.reset_stale(host)
        host.disk.durable = boot.durable  # as `greedw init` and `greedw join` do
        host.start(boot, self.rng.getrandbits(32))
        incarnation = host.member
        offset_us = self.rng.randrange(TICK_US)

        def tick() -> None:
            if host.is_up and host.member == incarnation:
                host.tick()
                self.agenda.after(TICK_US, tick)

        self.agenda.after(offset_us, tick)


def member_names(cluster: SimCluster, number: int) -> tuple[str, ...]:
    """Return the members' names as a host reports them, in config order."""
    return tuple(member.name for member in cluster.status(number).members)
