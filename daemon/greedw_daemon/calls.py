"""Calls of commands that concern the node's life in its cluster, and need one."""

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
from greedw_p2p.node.telling.explain import explain, rates_between
from greedw_p2p.node.telling.forecast import forecast

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

Call = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class NodeCalls:
    """Answers by the node that runs; ``prepared`` returns it, or raises what to do without one."""

    def __init__(self, prepared: "Callable[[], NodeRuntime]") -> None:
        self._prepared = prepared

    def by_name(self) -> dict[str, Call]:
        """Return the calls."""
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
        """Take a part of a program that is to be trained; one line may not have all of it."""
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
        # In a thread: all plans of a large cluster take a while, and heartbeats must not wait.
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
        """Examine the links to all connected peers, or to the one that is named."""
        runtime, only = self._prepared(), arguments.get("node")
        # As the status has them: of two machines with one name, each has a part of its id, too.
        told = {member["id"]: str(member["name"]) for member in runtime.status()["members"]}
        names = {peer.node: told.get(peer.node, peer.name) for peer in runtime.mesh.members()}
        peers = [m for m in runtime.mesh.members() if only in {None, names[m.node], m.node}]
        answers = await runtime.exchange.examiner.examine(peers)
        rates = {}
        with contextlib.suppress(DaemonError):  # no member yet: there is no view to plan from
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
        """Return what every node does in the next rounds."""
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
        """Have all members restart as installed; or only look who is ready."""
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
    """Return the environment of workers, for commands that run a program as a worker would."""
    del arguments
    return {"variables": dict(os.environ)}


def _as_started(begin: Call) -> Call:
    """Let a job begin only where its worker would run the same code as this daemon."""

    async def call(arguments: dict[str, Any]) -> dict[str, Any]:
        installation_of_process().check()
        return await begin(arguments)

    return call
