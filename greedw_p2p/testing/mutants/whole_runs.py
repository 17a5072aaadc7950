"""Mutants of the protocol of whole runs."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace as with_fields
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs import failing_hosts, host, origin, turns
from greedw_p2p.cluster.whole_runs.failing_hosts import FailingHosts
from greedw_p2p.cluster.whole_runs.placement import Concern, HostLoads
from greedw_p2p.cluster.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    HostedAttempt,
    HostPhase,
    RunOrder,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostTrial, SentPhase, SentRun
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute
from greedw_p2p.testing.whole_run_hosts import SOUND_SCRIPT

# pyright: reportPrivateUsage=false

_original_advance: Final = host.advance_queue
_original_cancellation: Final = host._cancellation  # noqa: SLF001
_original_is_new: Final = host._is_new  # noqa: SLF001
_original_concern: Final = HostLoads._concern  # noqa: SLF001
_original_moves: Final = HostLoads.moves
_original_add: Final = FailingHosts._add  # noqa: SLF001
_original_count: Final = FailingHosts.__init__


def _is_silent(run: SentRun, facts: origin.OriginFacts) -> bool:
    return run.host not in facts.hosts


def _has_ended(attempt: AttemptId, run: SentRun) -> bool:
    return attempt.number < run.order.attempt.number or run.phase >= SentPhase.FETCHING


def _cancels_running(attempt: HostedAttempt) -> AttemptOutcome | None:
    if attempt.phase is HostPhase.RUNNING:
        attempt = replace(attempt, phase=HostPhase.QUEUED)
    return _original_cancellation(attempt)


def _forgets_removed(_queue: host.HostQueue, order: RunOrder) -> bool:
    return _original_is_new(host.HostQueue(), order)


def _ignores_jobs(queue: host.HostQueue, facts: host.QueueFacts) -> host.HostQueue:
    return _original_advance(queue, with_fields(facts, is_device_available=True))


def _first_queued(attempts: Collection[HostedAttempt], _prepared: object) -> HostedAttempt | None:
    return next((one for one in attempts if one.phase is HostPhase.QUEUED), None)


def _ignores_occupation(loads: HostLoads, run: SentRun, node: NodeId) -> Concern:
    concern = _original_concern(loads, run, node)
    return Concern.NONE if concern is Concern.OCCUPIED else concern


def _avoids_every_concern(loads: HostLoads, run: SentRun) -> dict[NodeId, Concern]:
    concerns = {node: _original_concern(loads, run, node) for node in loads.candidates(run)}
    return {node: concern for node, concern in concerns.items() if concern}


def _no_concern(*_: object) -> Concern:
    return Concern.NONE


def _moves_without_concerns(loads: HostLoads) -> Iterator[JobId]:
    with patch_attribute(HostLoads, "_concern", _no_concern)():
        return iter(list(_original_moves(loads)))


def _keeps_failures(failing: FailingHosts, script: bytes, trial: HostTrial) -> None:
    if trial.is_quick_failure:
        _original_add(failing, script, trial)


def _mixes_scripts(failing: FailingHosts, runs: Iterable[SentRun]) -> None:
    _original_count(failing, [replace(run, script=SOUND_SCRIPT) for run in runs])


def _keeps_order(attempts: Sequence[HostedAttempt], _: NodeId) -> list[HostedAttempt]:
    return list(attempts)


def _never(*_: object) -> bool:
    return False


WHOLE_RUNS: Final = tuple(
    Mutant(name, description, patch, ("whole-runs",))
    for name, description, patch in (
        (
            "silent-host-lost",
            "the origin gives up the attempt of a host that is not connected",
            patch_attribute(origin, "_is_host_gone", _is_silent),
        ),
        (
            "released-before-fetch",
            "the origin releases an attempt before it has the results",
            patch_attribute(origin, "_is_past", _has_ended),
        ),
        (
            "running-attempt-withdrawn",
            "a host confirms the withdrawal of a command that has started",
            patch_attribute(host, "_cancellation", _cancels_running),
        ),
        (
            "late-offer-accepted",
            "a host accepts a late offer of an attempt that it has removed",
            patch_attribute(host, "_is_new", _forgets_removed),
        ),
        (
            "device-shared-with-job",
            "a whole run starts while a job has the device",
            patch_attribute(host, "advance_queue", _ignores_jobs),
        ),
        (
            "directory-reused-early",
            "an attempt starts in a directory whose earlier attempt is not removed",
            patch_attribute(host, "next_attempt", _first_queued),
        ),
        (
            "waiting-run-never-moves",
            "a run stays in its queue beside an idle host",
            patch_attribute(HostLoads, "_is_idle", _never),
        ),
        (
            "occupied-gpu-chosen",
            "a run goes to a GPU that another program fills, beside a free one",
            patch_attribute(HostLoads, "_concern", _ignores_occupation),
        ),
        (
            "failing-host-chosen",
            "a run goes to a host on which its script fails at once",
            patch_attribute(FailingHosts, "is_failing", _never),
        ),
        (
            "bad-host-blocks-run",
            "a run avoids an occupied or failing host although no better one exists",
            patch_attribute(HostLoads, "avoided", _avoids_every_concern),
        ),
        (
            "moves-ignore-bad-hosts",
            "a waiting run stays on a bad host, or is withdrawn for an idle one that it avoids",
            patch_attribute(HostLoads, "moves", _moves_without_concerns),
        ),
        (
            "success-keeps-failures",
            "a host is still avoided after a run has worked there",
            patch_attribute(FailingHosts, "_add", _keeps_failures),
        ),
        (
            "failures-never-expire",
            "a later submission still avoids a host for its old failures",
            patch_attribute(failing_hosts, "MEMORY_S", 2**40),
        ),
        (
            "scripts-share-failures",
            "the failures of a script that fails everywhere count for other scripts",
            patch_attribute(FailingHosts, "__init__", _mixes_scripts),
        ),
        (
            "sweep-blocks-colleague",
            "a run waits for another origin's whole sweep",
            patch_attribute(turns, "after_turn", _keeps_order),
        ),
        (
            "attached-run-waits",
            "an attached run waits for its own origin's detached runs",
            patch_attribute(turns, "_passes", _never),
        ),
        (
            "attached-runs-starve-sweep",
            "any number of attached runs pass a detached one",
            patch_attribute(turns, "YIELDS_MAX", 2**40),
        ),
    )
)
