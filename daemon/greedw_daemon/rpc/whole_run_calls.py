"""Handlers of the control calls of whole runs."""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from greedw_daemon.control import whole_run_calls as calls
from greedw_daemon.control.call import CallRoute, EmptyReply
from greedw_daemon.whole_runs.origin.training_hosts import (
    check_machines,
    check_ranked,
    forbidden_host,
)
from greedw_daemon.whole_runs.status import is_idle
from greedw_p2p.cluster.whole_runs.placement import KnownHost, KnownHosts, allowed_hosts
from greedw_p2p.cluster.whole_runs.records import explained
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.errors import DaemonError, Exit, PeerError
from greedw_p2p.ids import NodeId

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

_POLL_S: Final = 0.1
_POLLS_MAX: Final = 30
"""A machine that has just started or woken up needs a moment to reach the others."""


class WholeRunCalls:
    """Handlers that need a running node; ``require_runtime`` returns it or raises."""

    def __init__(self, require_runtime: "Callable[[], NodeRuntime]") -> None:
        self._require_runtime = require_runtime

    def routes(self) -> list[CallRoute]:
        """Return the calls with their handlers."""
        return [
            calls.ChooseHosts.handled_by(self._choose_hosts),
            calls.ChooseTrainingHosts.handled_by(self._choose_training_hosts),
            calls.GetHostedScript.handled_by(self._get_hosted_script),
            calls.SubmitWholeRun.handled_by(self._submit),
            calls.ChangeWholeRun.handled_by(self._change),
            calls.StopWholeRuns.handled_by(self._stop),
            calls.ResumeWholeRuns.handled_by(self._resume),
            calls.GetWholeRunWait.handled_by(self._get_wait),
            calls.ClaimDevice.handled_by(self._claim_device),
        ]

    async def _choose_hosts(self, call: calls.ChooseHosts) -> calls.HostsReply:
        runtime = await self._runtime_knowing([call.on])
        hosts, names = runtime.whole_runs.hosts, _node_names(runtime)
        choice = HostChoice(without=runtime.nodes_named(call.without) if call.without else ())
        notes: list[str] = []
        if call.on == calls.ANY_HOST:
            permitted = allowed_hosts(choice, hosts)
            has_gpu = any(hosts[node].report.device.has_gpu for node in permitted)
            choice = replace(choice, needs_gpu=has_gpu)
            unusable = (node for node in names if node not in {*permitted, *choice.without})
            notes = [explained(_obstacle(names[node], hosts.get(node))) for node in unusable]
        else:
            choice = HostChoice(_named_host(call.on, names, hosts, choice))
        listed = tuple(_listed(hosts[node]) for node in allowed_hosts(choice, hosts))
        if not listed:
            raise DaemonError("no machine can take the run", hint="\n".join(notes))
        return calls.HostsReply(runtime.member.name, choice, listed, tuple(notes))

    async def _choose_training_hosts(
        self, call: calls.ChooseTrainingHosts
    ) -> calls.TrainingHostsReply:
        runtime = await self._runtime_knowing(call.machines)
        hosts, names = runtime.whole_runs.hosts, _node_names(runtime)
        choice = HostChoice(without=runtime.nodes_named(call.without) if call.without else ())
        nodes = tuple(_named_host(one, names, hosts, choice) for one in call.machines)
        excluded = tuple(sorted(choice.without))
        exclusion = Exclusion(excluded, runtime.with_further_gpus(nodes))
        named = [hosts[node] for node in nodes]
        check_machines(named)
        usable = [name for node, name in names.items() if node not in exclusion]
        check_ranked(call.ranked, named[0].name, usable)
        first = calls.HostsReply(runtime.member.name, HostChoice(nodes[0]), (_listed(named[0]),))
        return calls.TrainingHostsReply(first, tuple(one.name for one in named), nodes, excluded)

    async def _get_hosted_script(self, call: calls.GetHostedScript) -> calls.HostedScriptReply:
        runtime = self._require_runtime()
        await runtime.runs.refresh()
        scripts = runtime.runs.statuses(runtime.status().jobs)
        run = next((one for one in scripts if one.id == call.run), None)
        return calls.HostedScriptReply(run, runtime.with_further_gpus(call.nodes))

    async def _runtime_knowing(self, names: Sequence[str]) -> "NodeRuntime":
        for _ in range(_POLLS_MAX):
            if all(_knows_hosts(self._require_runtime(), name) for name in names):
                break
            await asyncio.sleep(_POLL_S)
        return self._require_runtime()

    async def _submit(self, call: calls.SubmitWholeRun) -> calls.RunIdReply:
        service = self._require_runtime().whole_runs
        await service.gpu_requests.refresh(call.choice)
        run = await service.submit(call.name, call.submission, call.choice, call.restarts)
        return calls.RunIdReply(run)

    async def _change(self, call: calls.ChangeWholeRun) -> EmptyReply:
        service = self._require_runtime().whole_runs
        match call.action:
            case calls.RunAction.STOP:
                await service.stop([call.run])
            case calls.RunAction.INTERRUPT:
                await service.interrupt(call.run)
            case calls.RunAction.RESUME:
                await service.resume([call.run])
            case calls.RunAction.RETRY:
                service.retry()
        return EmptyReply()

    async def _stop(self, call: calls.StopWholeRuns) -> EmptyReply:
        await self._require_runtime().whole_runs.stop(call.runs)
        return EmptyReply()

    async def _resume(self, call: calls.ResumeWholeRuns) -> EmptyReply:
        await self._require_runtime().whole_runs.resume(call.runs)
        return EmptyReply()

    async def _get_wait(self, call: calls.GetWholeRunWait) -> calls.WholeRunWait:
        service = self._require_runtime().whole_runs
        status = service.status_of(call.run)
        error = service.error_of(call.run)
        disk_error = "" if error is None or isinstance(error, PeerError) else explained(error)
        whole = status.whole
        assert whole is not None, "the service describes whole runs"
        is_absent = all(one.name != whole.host for one in service.hosts.values())
        return calls.WholeRunWait(
            status.waits_for, disk_error, is_absent, whole.ahead, whole.idle_gpu
        )

    async def _claim_device(self, call: calls.ClaimDevice) -> calls.RunIdReply:
        runtime = self._require_runtime()
        await runtime.runs.refresh()
        claim = runtime.device.claim if call.is_awaited else runtime.device.claim_for_new_script
        return calls.RunIdReply(claim(call.run))


def _node_names(runtime: "NodeRuntime") -> dict[NodeId, str]:
    names = {member.id: member.name for member in runtime.members()}
    return names | {node: host.name for node, host in runtime.whole_runs.hosts.items()}


def _knows_hosts(runtime: "NodeRuntime", on: str) -> bool:
    hosts = runtime.whole_runs.hosts
    named = [host for node, host in hosts.items() if on in {node, host.name}]
    is_member = any(on in {one.id, one.name} for one in runtime.members())
    if on != calls.ANY_HOST and (named or is_member):
        return any(host.is_permitted for host in named)
    silent = {one.node for one in runtime.mesh.members() if not runtime.is_responding(one.node)}
    return all(one.node in hosts or one.node in silent for one in runtime.contacts())


def _named_host(on: str, names: dict[NodeId, str], hosts: KnownHosts, choice: HostChoice) -> NodeId:
    found = [node for node, name in names.items() if on in {node, name}]
    found = [node for node in found if node in hosts] or found
    if len(found) != 1:
        choices = list[str](found) or [*sorted(names.values()), calls.ANY_HOST]
        raise DaemonError(
            f"{'more than one' if found else 'no'} machine is named {on!r}",
            hint=f"--on takes one of: {', '.join(choices)}",
            exit_code=Exit.WRONG_USAGE,
        )
    node = found[0]
    if node in choice.without:
        raise DaemonError(f"--on and --without both name {on}", exit_code=Exit.WRONG_USAGE)
    if node not in hosts or not hosts[node].is_permitted:
        raise _obstacle(names[node], hosts.get(node))
    return node


def _obstacle(name: str, host: KnownHost | None) -> DaemonError:
    if host is None:
        hint = "if its daemon is not running, start it: greedw up HOST. greedw status has details"
        return DaemonError(f"{name} is not connected", hint=hint, exit_code=Exit.UNREACHABLE)
    return forbidden_host(name)


def _listed(host: KnownHost) -> calls.ListedHost:
    return calls.ListedHost(host.name, host.report.device, host.is_local, is_idle(host))
