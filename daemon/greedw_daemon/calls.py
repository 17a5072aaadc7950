"""Control calls that require a running node, that is, membership in a cluster."""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec

from greedw_daemon.control.arguments import texts, whole_number
from greedw_daemon.jobs.order import AllReduceOrder, JobOrder, PageRankOrder
from greedw_daemon.jobs.programs import ProgramPart
from greedw_daemon.jobs.resumption import ResumeOrder
from greedw_daemon.network.examination import PeerLink
from greedw_daemon.network.tracing import ROUNDS_MAX
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.explain.explanation import explain, rates_between
from greedw_p2p.explain.forecast import forecast

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

Call = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class NodeCalls:
    """Handlers that use the running node; ``prepared`` returns it or raises if there is none."""

    def __init__(self, prepared: "Callable[[], NodeRuntime]") -> None:
        self._prepared = prepared

    def by_name(self) -> dict[str, Call]:
        """Return the handlers by call name."""
        beginnings = {
            "train": self._train,
            "pagerank": self._pagerank,
            "resume": self._resume,
            "allreduce": self._all_reduce,
        }
        return {name: _as_started(begin) for name, begin in beginnings.items()} | {
            "program": self._program,
            "environment": _environment,
            "measurements": self._measurements,
            "printed": self._printed,
            "explain": self._explain,
            "foresee": self._foresee,
            "examine": self._examine,
            "trace": self._trace,
            "stop": self._stop,
            "evict": self._evict,
            "recover": self._recover,
            "upgrade": self._upgrade,
        }

    async def _train(self, arguments: dict[str, Any]) -> dict[str, Any]:
        order, submissions = JobOrder.parse(arguments), self._prepared().submissions
        answer: dict[str, Any] = {"job": await submissions.train(order)}
        answer |= {"about": list(submissions.about)} if submissions.about else {}
        answer |= {"warnings": list(submissions.warnings)} if submissions.warnings else {}
        if submissions.local_times:
            answer["local_times"] = submissions.local_times
        chosen = submissions.chosen
        return answer if chosen is None else answer | {"local_steps": msgspec.to_builtins(chosen)}

    async def _program(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Receive one part of a user's program, which may not fit in a single request line."""
        await self._prepared().programs.hand_over(ProgramPart.parse(arguments))
        return {}

    async def _pagerank(self, arguments: dict[str, Any]) -> dict[str, Any]:
        order, submissions = PageRankOrder.parse(arguments), self._prepared().submissions
        job = await submissions.train(order)
        answer: dict[str, Any] = {"job": job, "about": list(submissions.about)}
        return answer | ({"warnings": list(submissions.warnings)} if submissions.warnings else {})

    async def _resume(self, arguments: dict[str, Any]) -> dict[str, Any]:
        order = ResumeOrder.parse(arguments)
        return await self._prepared().submissions.resume(order)

    async def _all_reduce(self, arguments: dict[str, Any]) -> dict[str, Any]:
        order = AllReduceOrder.parse(arguments)
        job, nodes = await self._prepared().submissions.all_reduce(order)
        return {"job": job, "nodes": nodes}

    async def _measurements(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, after = str(arguments.get("job") or ""), whole_number(arguments, "after", -1)
        return {"rounds": self._prepared().measurements(job, after)}

    async def _printed(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, after = str(arguments.get("job") or ""), whole_number(arguments, "after", 0)
        return self._prepared().submissions.printed(job, after)

    async def _explain(self, arguments: dict[str, Any]) -> dict[str, Any]:
        node = arguments.get("node")
        survey = self._prepared().survey()
        # Use a thread: computing all plans of a large cluster is slow and must not delay
        # heartbeats.
        found = await asyncio.to_thread(explain, survey, None if node is None else str(node))
        answer: dict[str, Any] = await asyncio.to_thread(msgspec.to_builtins, found)
        return answer

    async def _foresee(self, arguments: dict[str, Any]) -> dict[str, Any]:
        changes = texts(arguments, "changes")
        survey = self._prepared().survey()
        found = await asyncio.to_thread(forecast, survey, changes)
        answer: dict[str, Any] = await asyncio.to_thread(msgspec.to_builtins, found)
        return answer

    async def _examine(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Test the links to all connected peers, or only to the named peer."""
        runtime, only = self._prepared(), arguments.get("node")
        # Use the status's names, which add an id prefix when two machines have the same name.
        told = {member["id"]: str(member["name"]) for member in runtime.status()["members"]}
        names = {peer.node: told.get(peer.node, peer.name) for peer in runtime.mesh.members()}
        peers = [m for m in runtime.mesh.members() if only in {None, names[m.node], m.node}]
        answers = await runtime.exchange.examiner.examine(peers)
        rates = {}
        with contextlib.suppress(DaemonError):  # not a member yet: no view to plan from
            survey = runtime.survey()
            rates = await asyncio.to_thread(rates_between, survey, runtime.me.node)
        links: list[PeerLink] = []
        for peer in peers:
            info = runtime.mesh.tcp_info(peer.node)
            rtt_ms = info.min_rtt_us / 1000 if info and info.min_rtt_us else None
            both = rates.get(peer.node, (None, None))
            name, answer = names[peer.node], answers[peer.node]
            links.append(PeerLink(name, str(peer.address), answer, rtt_ms, *both))
        return {"peers": msgspec.to_builtins(links)}

    async def _trace(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return a trace of every node's activity during the next rounds."""
        runtime, rounds = self._prepared(), whole_number(arguments, "rounds", 10)
        if not 1 <= rounds <= ROUNDS_MAX:
            raise DaemonError(f"rounds must be from 1 to {ROUNDS_MAX}", exit_code=Exit.WRONG_USAGE)
        peers = runtime.mesh.members()
        traces = await runtime.exchange.tracer.trace(
            runtime.member, peers, rounds, works=runtime.data_plane.is_at_work
        )
        return {"nodes": await asyncio.to_thread(msgspec.to_builtins, traces)}

    async def _stop(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job = str(arguments.get("job") or "")
        await self._prepared().submissions.stop(job)
        return {"job": job}

    async def _evict(self, arguments: dict[str, Any]) -> dict[str, Any]:
        node = str(arguments.get("node") or "")
        return {"node": node, "was_member": await self._prepared().removals.evict(node)}

    async def _upgrade(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Restart all members into the installed build, or only check their readiness."""
        upgrade = self._prepared().upgrade
        prospect = await upgrade.look()
        after = None
        if prospect.is_news and arguments.get("check") is not True:
            leave_out = arguments.get("leave_out") is True
            after = await upgrade.restart(prospect, leave_out=leave_out)
        return {"after": after, **msgspec.to_builtins(prospect)}

    async def _recover(self, arguments: dict[str, Any]) -> dict[str, Any]:
        is_confirmed = arguments.get("confirmed") is True
        return {"text": await self._prepared().recover(is_confirmed=is_confirmed)}


async def _environment(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the workers' environment, for commands that run a program as a worker would."""
    del arguments
    return {"variables": dict(os.environ)}


def _as_started(begin: Call) -> Call:
    """Wrap a submission so that it fails if the worker would run a different build."""

    async def call(arguments: dict[str, Any]) -> dict[str, Any]:
        installation_of_process().check()
        return await begin(arguments)

    return call
