"""Clusters, step times and workloads for the choice of a job's execution mode."""

from greedw_p2p.cluster.log.job_mode import choose_job_mode
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import Incarnation
from greedw_p2p.plan.mode_records import ModeName, ModeOptions, StepTime
from greedw_p2p.plan.view import Workload
from tests.support.views import node_id, view_of

MS = 1_000_000
HOME = (300, 300, 600, 600)
"""Step times in milliseconds. Together, the machines have three times the best throughput."""

WORKLOAD = Workload(2_000_000, solo_units=32, standby_units=32)
EXACT = ModeOptions(batch=32, steps=10_000, state_bytes=6_000_000, rounds_min=10)
LOCAL, PARALLEL, SOLO = ModeName.LOCAL_SGD, ModeName.DATA_PARALLEL, ModeName.SOLO


def cluster_of(mbits):
    view = view_of([(mbit, mbit) for mbit in mbits], traffic=Workload())
    members = (Member(node, Incarnation(1), node[-1], Address("host", 1)) for node in view.members)
    return view, Config(tuple(members))


def times_of(step_ms):
    """A tenth of each step is fixed."""
    return {node_id(n): StepTime(1_000 * ms, 100 * ms) for n, ms in enumerate(step_ms)}


def candidates_of(chosen):
    return {found.name: found for found in (chosen.mode, *chosen.alternatives)}


def choose(spec, mbit, step_ms=HOME):
    cluster = cluster_of([mbit] * len(step_ms))
    return choose_job_mode(spec, *cluster, times_of(step_ms), None)
