"""Control calls that require a running node, that is, membership in a cluster."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from greedw_daemon.control import calls
from greedw_daemon.control.call import CallRoute, EmptyReply
from greedw_daemon.control.diagnostic_calls import (
    ExamineLinks,
    ExplainPlan,
    ForecastPlan,
    GetMeasurements,
    LinksReply,
    MeasurementsReply,
    TraceReply,
    TraceRounds,
)
from greedw_daemon.control.job_calls import (
    AllReduceReply,
    ProvideCredentials,
    SetInterpreter,
    SubmitAllReduce,
    SubmitPageRank,
    SubmitResume,
    SubmitTraining,
    Upload,
    UploadReply,
)
from greedw_daemon.jobs.programs import UploadPart
from greedw_daemon.jobs.replies import ResumeReply, SubmissionReply
from greedw_daemon.network.link_check import PeerLink
from greedw_daemon.programs.files import Uploader
from greedw_daemon.rpc.clean import clean
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import ContentDigest
from greedw_p2p.plan.explain.explanation import explain, peer_bandwidths
from greedw_p2p.plan.explain.forecast import forecast
from greedw_p2p.plan.explain.responses import ExplanationStatus, ForecastStatus

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime


class NodeCalls:
    """Handlers that need a running node; ``require_runtime`` returns it or raises."""

    def __init__(self, require_runtime: "Callable[[], NodeRuntime]") -> None:
        self._require_runtime = require_runtime

    def routes(self) -> list[CallRoute]:
        """Return the calls with their handlers."""
        return [
            SubmitTraining.handled_by(self._train),
            SubmitPageRank.handled_by(self._pagerank),
            SubmitResume.handled_by(self._resume),
            SubmitAllReduce.handled_by(self._all_reduce),
            Upload.handled_by(self._upload),
            ProvideCredentials.handled_by(self._provide_credentials),
            SetInterpreter.handled_by(self._set_interpreter),
            GetMeasurements.handled_by(self._measurements),
            calls.GetOutput.handled_by(self._output),
            ExplainPlan.handled_by(self._explain),
            ForecastPlan.handled_by(self._forecast),
            ExamineLinks.handled_by(self._examine),
            TraceRounds.handled_by(self._trace),
            calls.Stop.handled_by(self._stop),
            calls.Clean.handled_by(self._clean),
            calls.EvictNode.handled_by(self._evict),
            calls.SetTieBreaker.handled_by(self._tie_breaker),
            calls.Upgrade.handled_by(self._upgrade),
            calls.ForceRecovery.handled_by(self._recover),
        ]

    def _runtime_for_submission(self) -> "NodeRuntime":
        """Return the node, unless a new worker would run a different build than this process."""
        installation_of_process().check()
        return self._require_runtime()

    async def _train(self, call: SubmitTraining) -> SubmissionReply:
        runtime = self._runtime_for_submission()
        with runtime.programs.submitting(call.request):
            return await runtime.submissions.train(call.request, may_queue=call.may_queue)

    async def _pagerank(self, call: SubmitPageRank) -> SubmissionReply:
        submissions = self._runtime_for_submission().submissions
        return await submissions.train(call.request, may_queue=call.may_queue)

    async def _resume(self, call: SubmitResume) -> ResumeReply:
        submissions = self._runtime_for_submission().submissions
        return await submissions.resume(call.request, may_queue=call.may_queue)

    async def _all_reduce(self, call: SubmitAllReduce) -> AllReduceReply:
        job, nodes = await self._runtime_for_submission().submissions.all_reduce(call.request)
        return AllReduceReply(job, nodes)

    async def _upload(self, call: Upload) -> UploadReply:
        runtime = self._require_runtime()
        is_foreign = call.is_hosted and not runtime.whole_runs.runs_own_command
        uploader = Uploader.HOSTED_RUN if is_foreign else Uploader.OWNER
        part = UploadPart(
            call.digest, call.nbytes, call.position, call.body, uploader, not call.is_project
        )
        return UploadReply(await runtime.programs.upload(part))

    async def _provide_credentials(self, call: ProvideCredentials) -> EmptyReply:
        digest = ContentDigest(bytes.fromhex(call.digest))
        await self._require_runtime().programs.credentials.provide(digest, call.values)
        return EmptyReply()

    async def _set_interpreter(self, call: SetInterpreter) -> EmptyReply:
        digest = ContentDigest(bytes.fromhex(call.digest))
        await self._require_runtime().programs.record_interpreter(digest, call.python)
        return EmptyReply()

    async def _measurements(self, call: GetMeasurements) -> MeasurementsReply:
        return MeasurementsReply(self._require_runtime().measurements(call.job, call.after))

    async def _output(self, call: calls.GetOutput) -> calls.OutputPage:
        submissions = self._require_runtime().submissions
        return calls.OutputPage(**submissions.output_after(call.job, call.after))

    async def _explain(self, call: ExplainPlan) -> ExplanationStatus:
        snapshot = self._require_runtime().cluster_snapshot()
        # Use a thread: computing all plans of a large cluster is slow and must not delay
        # heartbeats.
        return await asyncio.to_thread(explain, snapshot, call.node)

    async def _forecast(self, call: ForecastPlan) -> ForecastStatus:
        snapshot = self._require_runtime().cluster_snapshot()
        return await asyncio.to_thread(forecast, snapshot, call.changes)

    async def _examine(self, call: ExamineLinks) -> LinksReply:
        runtime = self._require_runtime()
        # Use the status's names, which add an id prefix when two machines have the same name.
        status_names = {member.id: member.name for member in runtime.members()}
        names = {
            peer.node: status_names.get(peer.node, peer.name) for peer in runtime.mesh.members()
        }
        peers = [m for m in runtime.mesh.members() if call.node in {None, names[m.node], m.node}]
        answers = await runtime.exchange.link_checker.check_links(peers)
        bandwidths = {}
        with contextlib.suppress(DaemonError):  # a node that is not a member yet has no view
            snapshot = runtime.cluster_snapshot()
            bandwidths = await asyncio.to_thread(peer_bandwidths, snapshot, runtime.me.node)
        links: list[PeerLink] = []
        for peer in peers:
            info = runtime.mesh.tcp_info(peer.node)
            rtt_ms = info.min_rtt_us / 1000 if info and info.min_rtt_us else None
            bandwidth_pair = bandwidths.get(peer.node, (None, None))
            name, response = names[peer.node], answers[peer.node]
            links.append(PeerLink(name, str(peer.address), response, rtt_ms, *bandwidth_pair))
        return LinksReply(tuple(links))

    async def _trace(self, call: TraceRounds) -> TraceReply:
        runtime = self._require_runtime()
        traces = await runtime.exchange.tracer.trace(
            runtime.member, runtime.mesh.members(), call.rounds, is_busy=runtime.data_plane.is_busy
        )
        return TraceReply(traces)

    async def _stop(self, call: calls.Stop) -> calls.StopReply:
        await self._require_runtime().submissions.stop(call.job, call.cause)
        return calls.StopReply(call.job)

    async def _clean(self, call: calls.Clean) -> calls.CleanReply:
        return calls.CleanReply(await clean(self._require_runtime(), call.names))

    async def _evict(self, call: calls.EvictNode) -> calls.EvictReply:
        return calls.EvictReply(call.node, await self._require_runtime().removals.evict(call.node))

    async def _tie_breaker(self, call: calls.SetTieBreaker) -> calls.TieBreakerReply:
        await self._require_runtime().removals.choose_tie_breaker(call.node)
        return calls.TieBreakerReply(call.node)

    async def _upgrade(self, call: calls.Upgrade) -> calls.UpgradeReply:
        upgrade = self._require_runtime().upgrade
        status, after = await upgrade.run_trials(), None
        if status.is_needed and not call.check:
            after = await upgrade.restart(status, leave_out=call.leave_out)
        return calls.UpgradeReply(status.target, status.machines, after)

    async def _recover(self, call: calls.ForceRecovery) -> calls.RecoveryReply:
        text = await self._require_runtime().recover(is_confirmed=call.confirmed)
        return calls.RecoveryReply(text)
