"""Mutants of the job executor: regions overwritten too early, and wrong shares or states."""

from typing import Final

import msgspec

from greedw_p2p.ids import EntryId
from greedw_p2p.node.effects import ApplyResult, BeginAttempt, FetchResult
from greedw_p2p.node.events import StateApplied
from greedw_p2p.testing.mutants.mutant import Mutant, replaced, together
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.work import events, sums
from greedw_p2p.work.copies import Application, StateCopies
from greedw_p2p.work.job_work import JobWork
from greedw_p2p.work.lone_training import LoneTraining
from greedw_p2p.work.shares import Runs, Share, ShareKey, missing
from greedw_p2p.work.sums import JobSums

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

WORKER_DIES_ONCE_IN: Final = 8
"""A worker crashes after about one in this many applied results."""


def _dies_when_applied(self: SimWorker, effect: events.Effect) -> None:
    """Occasionally crash a worker when its next state is computed but not yet committed."""
    _perform(self, effect)
    if isinstance(effect, StateApplied):
        chance = effect.state[0] ^ int(self._host.node_id[:2], 16)
        if not chance % WORKER_DIES_ONCE_IN:
            self.lose("worker died: signal 9", back_us=effect.state[1] * 8_000)


_perform: Final = SimWorker._perform
frail_workers: Final = replaced(SimWorker, "_perform", _dies_when_applied)
"""Patch that crashes workers often. It is not a bug: with this patch alone, all runs pass."""


def _fetches_into_the_running(self: JobSums, order: FetchResult) -> None:
    """Fetch a result into the region that the running attempt writes, if there is one."""
    running = self._running
    if running is None or running.region is None or running.digest is not None:
        _fetch(self, order)
    elif self.results.find(order.digest) is None:
        self._fetching = order, self.results.take()
        self._line.out.append(events.FetchInto(order, running.region))


_fetch: Final = JobSums.fetch


def _key_of_any(self: JobSums, order: BeginAttempt) -> ShareKey:
    del self
    return 0, order.kind, 0


def _misses_none_of_as_many(held: Runs, wanted: Runs) -> Runs | None:
    is_as_large = sum(run.units for run in held) == sum(run.units for run in wanted)
    return () if is_as_large else _missing(held, wanted)


_missing: Final = missing


def _always(_self: object) -> bool:
    return True


def _same_vector(self: JobSums) -> int:
    return self.own


def _keeps_half_a_share(self: JobSums) -> None:
    if self._running is not None:
        self._line.out.append(events.OwnLost(self._running.order))


def _keeps_what_was_planned(self: JobSums, runs: Runs) -> None:
    del runs
    if self._share is not None:
        _close_share(self, self._share.runs)


_close_share: Final = JobSums.close_share


def _commits_with_a_worker_alone(self: StateCopies, entry_id: EntryId) -> bool:
    return self._line.is_there and _flip(self, entry_id)


_flip: Final = StateCopies.flip


def _takes_over_with_a_worker_alone(self: StateCopies, use: Application) -> None:
    """Discard a computed state if the worker is down, so the next worker recomputes it."""
    if self._line.is_there:
        _take_over(self, use)
    else:
        use.state = None


_take_over: Final = StateCopies._take_over


def _heeds_no_reader(self: StateCopies, copy: int) -> None:
    del self, copy


_apply: Final = JobWork._apply


def _applies_a_gradient(self: JobWork, order: ApplyResult) -> None:
    _apply(self, msgspec.structs.replace(order, is_state=False))


_lets_go: Final = LoneTraining.lets_go


def _lets_all_go(self: LoneTraining, region: int) -> bool:
    _lets_go(self, region)
    return True


WORKING: Final = (
    Mutant(
        "fetched-over-the-running",
        "a result is fetched into the region that the running attempt writes",
        replaced(JobSums, "fetch", _fetches_into_the_running),
        profiles=("slow-links", "mixed", "hurry"),
    ),
    Mutant(
        "sums-of-another-round",
        "a node reuses its partial sum in the next round if the number of samples is the same",
        together(
            replaced(JobSums, "_key_of", _key_of_any),
            replaced(sums, "missing", _misses_none_of_as_many),
        ),
    ),
    Mutant(
        "added-to-when-final",
        "buckets of a share are sent while samples are still being added to them",
        replaced(Share, "is_final", property(_always)),
    ),
    Mutant(
        "early-over-the-share",
        "a speculative round overwrites the partial sum of the previous round",
        replaced(JobSums, "_next_own", property(_same_vector)),
    ),
    Mutant(
        "early-over-the-next-state",
        "a speculative round uses the copy that holds the state after an accepted entry",
        together(frail_workers, replaced(StateCopies, "is_free", property(_always))),
    ),
    Mutant(
        "stretch-writes-a-free-region",
        "the region of a canceled solo segment is freed while the worker may still write to it",
        replaced(LoneTraining, "lets_go", _lets_all_go),
        profiles=("alone",),
    ),
    Mutant(
        "stretch-taken-for-a-gradient",
        "the state after a solo segment is applied as if it were a gradient",
        replaced(JobWork, "_apply", _applies_a_gradient),
        profiles=("alone",),
    ),
    Mutant(
        "half-a-share-kept",
        "the unfinished share of a crashed worker is treated as still being computed",
        together(frail_workers, replaced(JobSums, "lose_share", _keeps_half_a_share)),
    ),
    Mutant(
        "ceded-units-told",
        "a share is reported as planned, including the units that other nodes have stolen",
        replaced(JobSums, "close_share", _keeps_what_was_planned),
        profiles=("stealing",),
    ),
    Mutant(
        "commit-needs-a-worker",
        "a commit that arrives while the worker is down is lost",
        together(frail_workers, replaced(StateCopies, "flip", _commits_with_a_worker_alone)),
    ),
    Mutant(
        "state-computed-once-more",
        "a computed state is committed only after the next worker has recomputed it",
        together(
            frail_workers, replaced(StateCopies, "_take_over", _takes_over_with_a_worker_alone)
        ),
    ),
    Mutant(
        "read-copy-written",
        "a copy of the state is overwritten while it is being read",
        replaced(StateCopies, "read", _heeds_no_reader),
    ),
)
