"""Control calls that require a running node, that is, membership in a cluster."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec

from greedw_daemon.control.arguments import integer_argument, string_list_argument
from greedw_daemon.jobs.job_request import AllReduceRequest, JobRequest, PageRankRequest
from greedw_daemon.jobs.programs import UploadPart
from greedw_daemon.jobs.resumption import ResumeRequest
from greedw_daemon.network.link_check import PeerLink
from greedw_daemon.network.tracing import ROUNDS_MAX
from greedw_daemon.rpc.clean import clean
from greedw_daemon.rpc.run_calls import RunCalls
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.explain.explanation import explain, peer_bandwidths
from greedw_p2p.explain.forecast import forecast

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

Call = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class NodeCalls:
    """Handlers that need a running node; ``require_runtime`` returns it or raises."""

    def __init__(self, require_runtime: "Callable[[], NodeRuntime]") -> None:
        self._require_runtime = require_runtime

    def by_name(self) -> dict[str, Call]:
        """Return the handlers by call name."""
        submission_calls = {
            "train": self._train,
            "pagerank": self._pagerank,
            "resume": self._resume,
            "allreduce": self._all_reduce,
        }
        return {name: _with_build_check(submit) for name, submit in submission_calls.items()} | {
            "upload": self._upload,
            "environment": _environment,
            "measurements": self._measurements,
            "printed": self._printed,
            **RunCalls(self._require_runtime).by_name(),
            "explain": self._explain,
            "foresee": self._forecast,
            "examine": self._examine,
            "trace": self._trace,
            "stop": self._stop,
            "clean": self._clean,
            "evict": self._evict,
            "recover": self._recover,
            "upgrade": self._upgrade,
        }

    async def _train(self, arguments: dict[str, Any]) -> dict[str, Any]:
        may_queue = _pop_queue_argument(arguments)
        request, runtime = JobRequest.parse(arguments), self._require_runtime()
        with runtime.programs.submitting(request):
            submitted = await runtime.submissions.train(request, may_queue=may_queue)
        response: dict[str, Any] = msgspec.to_builtins(submitted)
        return response

    async def _upload(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Receive one part of a user's program or of its data."""
        part = UploadPart.parse(arguments)
        return {"missing": await self._require_runtime().programs.upload(part)}

    async def _pagerank(self, arguments: dict[str, Any]) -> dict[str, Any]:
        may_queue = _pop_queue_argument(arguments)
        request, submissions = PageRankRequest.parse(arguments), self._require_runtime().submissions
        submitted = await submissions.train(request, may_queue=may_queue)
        return {"job": submitted.job, "about": list(submitted.data_description)}

    async def _resume(self, arguments: dict[str, Any]) -> dict[str, Any]:
        may_queue = _pop_queue_argument(arguments)
        request = ResumeRequest.parse(arguments)
        return await self._require_runtime().submissions.resume(request, may_queue=may_queue)

    async def _all_reduce(self, arguments: dict[str, Any]) -> dict[str, Any]:
        request = AllReduceRequest.parse(arguments)
        job, nodes = await self._require_runtime().submissions.all_reduce(request)
        return {"job": job, "nodes": nodes}

    async def _measurements(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, after = str(arguments.get("job") or ""), integer_argument(arguments, "after", -1)
        return {"rounds": msgspec.to_builtins(self._require_runtime().measurements(job, after))}

    async def _printed(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, after = str(arguments.get("job") or ""), integer_argument(arguments, "after", 0)
        return dict(
            msgspec.to_builtins(self._require_runtime().submissions.output_after(job, after))
        )

    async def _explain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        node = arguments.get("node")
        snapshot = self._require_runtime().cluster_snapshot()
        # Use a thread: computing all plans of a large cluster is slow and must not delay
        # heartbeats.
        explanation = await asyncio.to_thread(
            explain, snapshot, None if node is None else str(node)
        )
        response: dict[str, Any] = await asyncio.to_thread(msgspec.to_builtins, explanation)
        return response

    async def _forecast(self, arguments: dict[str, Any]) -> dict[str, Any]:
        changes = string_list_argument(arguments, "changes")
        snapshot = self._require_runtime().cluster_snapshot()
        prediction = await asyncio.to_thread(forecast, snapshot, changes)
        response: dict[str, Any] = await asyncio.to_thread(msgspec.to_builtins, prediction)
        return response

    async def _examine(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Test the links to all connected peers, or only to the named peer."""
        runtime, requested_node = self._require_runtime(), arguments.get("node")
        # Use the status's names, which add an id prefix when two machines have the same name.
        status_names = {member.id: member.name for member in runtime.status().members}
        names = {
            peer.node: status_names.get(peer.node, peer.name) for peer in runtime.mesh.members()
        }
        peers = [
            m for m in runtime.mesh.members() if requested_node in {None, names[m.node], m.node}
        ]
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
        return {"peers": msgspec.to_builtins(links)}

    async def _trace(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return a trace of every node's activity during the next rounds."""
        runtime, rounds = self._require_runtime(), integer_argument(arguments, "rounds", 10)
        if not 1 <= rounds <= ROUNDS_MAX:
            raise DaemonError(f"rounds must be from 1 to {ROUNDS_MAX}", exit_code=Exit.WRONG_USAGE)
        peers = runtime.mesh.members()
        traces = await runtime.exchange.tracer.trace(
            runtime.member, peers, rounds, is_busy=runtime.data_plane.is_busy
        )
        return {"nodes": await asyncio.to_thread(msgspec.to_builtins, traces)}

    async def _stop(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job = str(arguments.get("job") or "")
        await self._require_runtime().submissions.stop(job)
        return {"job": job}

    async def _clean(self, arguments: dict[str, Any]) -> dict[str, Any]:
        items = await clean(self._require_runtime(), string_list_argument(arguments, "names"))
        return {"items": msgspec.to_builtins(items)}

    async def _evict(self, arguments: dict[str, Any]) -> dict[str, Any]:
        node = str(arguments.get("node") or "")
        return {"node": node, "was_member": await self._require_runtime().removals.evict(node)}

    async def _upgrade(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Restart all members into the installed build, or only check their readiness."""
        upgrade = self._require_runtime().upgrade
        status = await upgrade.run_trials()
        after = None
        if status.is_needed and arguments.get("check") is not True:
            leave_out = arguments.get("leave_out") is True
            after = await upgrade.restart(status, leave_out=leave_out)
        return {"after": after, **msgspec.to_builtins(status)}

    async def _recover(self, arguments: dict[str, Any]) -> dict[str, Any]:
        is_confirmed = arguments.get("confirmed") is True
        return {"text": await self._require_runtime().recover(is_confirmed=is_confirmed)}


async def _environment(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the workers' environment, for commands that run a program as a worker would."""
    del arguments
    return {"variables": dict(os.environ)}


def _pop_queue_argument(arguments: dict[str, Any]) -> bool:
    """Remove ``queue`` from a submission's arguments, and return whether its job may wait."""
    value = arguments.pop("queue", True)
    if not isinstance(value, bool):
        raise DaemonError(f"queue must be a boolean, not {value!r}", exit_code=Exit.WRONG_USAGE)
    return value


def _with_build_check(submit: Call) -> Call:
    """Wrap a submission so that it fails if the worker would run a different build."""

    async def call(arguments: dict[str, Any]) -> dict[str, Any]:
        installation_of_process().check()
        return await submit(arguments)

    return call
