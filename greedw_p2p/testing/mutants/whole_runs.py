"""Mutants of the protocol of whole runs."""

from collections.abc import Collection
from dataclasses import replace as with_fields
from typing import Final

from msgspec.structs import replace

from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute
from greedw_p2p.whole_runs import host, origin
from greedw_p2p.whole_runs.placement import HostLoads
from greedw_p2p.whole_runs.records import (
    AttemptId,
    AttemptOutcome,
    HostedAttempt,
    HostPhase,
    RunOrder,
)
from greedw_p2p.whole_runs.sent_run import SentPhase, SentRun

# pyright: reportPrivateUsage=false

_original_advance: Final = host.advance_queue
_original_cancellation: Final = host._cancellation  # noqa: SLF001
_original_is_new: Final = host._is_new  # noqa: SLF001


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
    )
)
