"""The forecast of ``greedw check``: a script's remaining time, if its pending job could start.

It uses the job's own forecast, and the rules by which a run decides on a hand-over. A machine that
is alone gets forecasts for an assumed second one, which has its own worker's timing.
"""

import dataclasses
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.log import hand_over
from greedw_p2p.cluster.pending.answers import Answers
from greedw_p2p.cluster.pending.events import ScriptCalled
from greedw_p2p.cluster.pending.facts import Facts
from greedw_p2p.cluster.pending.forecast import JobForecast, forecast_job, has_quorum
from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell, Source
from greedw_p2p.links.scale import code_of_cost, code_of_latency
from greedw_p2p.plan.fold import genesis_view
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.stripe_selection import select_stripes
from greedw_p2p.plan.view import View, Workload
from greedw_p2p.wire.pending_messages import PendingJobLoaded, WorkerStage

ASSUMED_MBIT: Final = 100, 1_000, 10_000
ASSUMED_NAME: Final = "an equal machine"
_ASSUMED_LATENCY_US: Final = 200
_NS_PER_MIB_AT_ONE_MBIT: Final = 8_000 * MIB


@dataclass(frozen=True, slots=True)
class CheckForecast:
    """The time of a script's remaining steps: in a run, and with ``--fastest``.

    ``assumed_mbit`` is the link to an assumed machine, or 0 for the real members.
    """

    job: JobForecast
    assumed_mbit: int
    run_us: int
    fastest_us: int


def check_forecasts(
    answers: Answers, call: ScriptCalled, facts: Facts, waited_us: int
) -> list[CheckForecast]:
    """Return the forecasts of a script that has waited for its members; none without a timing."""
    if answers.loaded and has_quorum(answers, facts):
        found = [_forecast(answers, call, facts, 0, waited_us)]
    elif answers.own.loaded is None:
        found = []
    else:
        found = [_with_equal_machine(answers, call, facts, mbit) for mbit in ASSUMED_MBIT]
    return [one for one in found if one is not None]


def bandwidth_mbit(cost_ns_per_mib: int) -> int:
    """Return the bandwidth of a link's cost."""
    return _NS_PER_MIB_AT_ONE_MBIT // max(cost_ns_per_mib, 1)


def _forecast(
    answers: Answers, call: ScriptCalled, facts: Facts, assumed_mbit: int, waited_us: int
) -> CheckForecast | None:
    job = forecast_job(answers, call, facts)
    if job is None or facts.view is None:
        return None
    chosen, nbytes = job.plan.chosen, job.plan.offered.state_bytes
    receivers = answers.loaded.keys() - chosen.dispensable
    sending_us = hand_over.transfer_us(facts.view, facts.me.node, receivers, nbytes)

    def remaining_us(step_us: int) -> int:
        costs = sending_us, nbytes, job.loading_loss_us
        return hand_over.remaining_us(job.alone_us, step_us, call.steps_left, *costs, waited_us)

    fastest_step_us = job.step_us * chosen.mode.progress_ns // max(chosen.default_ns, 1)
    fastest_us = remaining_us(fastest_step_us)
    return CheckForecast(job, assumed_mbit, remaining_us(job.step_us), fastest_us)


def _with_equal_machine(
    answers: Answers, call: ScriptCalled, facts: Facts, mbit: int
) -> CheckForecast | None:
    me, own = facts.me, answers.own
    assert own.loaded is not None, "this machine's worker has timed the job"
    node = NodeId(f"{int(me.node, 16) ^ 1:0{len(me.node)}x}")
    other = replace(me, node=node, name=ASSUMED_NAME)
    config = Config((me, other))
    assumed = dataclasses.replace(facts, peers=(other,), config=config, view=_view_of(config, mbit))
    # The worker is not timed if the members have disappeared only after the script's steps.
    step_time = own.loaded.step_time if own.loaded.step_time.step_us else StepTime(call.step_us)
    timing = replace(
        hand_over.scaled_time(step_time, call.step_us),
        load_us=step_time.load_us,
        check_us=step_time.check_us,
        saved_percent=step_time.saved_percent,
    )
    loaded = replace(own.loaded, step_time=timing)
    report = PendingJobLoaded(loaded.spec.id, WorkerStage.READY, "", own.analysis, loaded)
    loading_us = step_time.load_us + step_time.check_us
    return _forecast(Answers({other.id: report}, own, (), assumed), call, assumed, mbit, loading_us)


def _view_of(config: Config, mbit: int) -> View:
    """Return the view of two members with this link between them."""
    codes = code_of_latency(_ASSUMED_LATENCY_US), code_of_cost(_NS_PER_MIB_AT_ONE_MBIT // mbit)
    pairs = zip(config.members, reversed(config.members), strict=True)
    cells = (
        LinkCell(one.node, peer.node, one.incarnation, 1, *codes, source=Source.PROBE)
        for one, peer in pairs
    )
    view, links = genesis_view(config), tuple(sorted(cells))
    stripes = select_stripes(view.members, links, Workload(), ())
    return replace(view, links=links, link_updated_at=(EntryIndex(1),) * 2, stripes=stripes)
