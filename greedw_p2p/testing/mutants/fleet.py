"""Mutants of the choice of machines. Their results are right, but their jobs are slow."""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.cluster.node.consensus import admissions, proposals
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.scheduling import timings
from greedw_p2p.cluster.node.state_sync import catch_up
from greedw_p2p.config import Config
from greedw_p2p.plan.shares import allocation
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.testing.fleet.conditions import PROFILE
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute

# pyright: reportPrivateUsage=false

_original_split: Final = allocation.split
_original_timings: Final = timings.unpublished_timings


def _gives_every_member_a_share(
    times: Sequence[tuple[int, int]], units: int, max_share_percent: int = 100, min_share: int = 1
) -> list[int]:
    return _original_split(times, units, max_share_percent, max(min_share, 1))


def _publishes_only_followers(context: Context, config: Config) -> tuple[RoundReport, ...]:
    is_solo = context.ledger is not None and context.ledger.view.solo_trainer is not None
    return _original_timings(context, config) if is_solo else ()


def _is_never_due(*_: object) -> bool:
    return False


FLEET: Final = (
    Mutant(
        "slow-member-has-share",
        "every participant of a round gets a share, however slow it is",
        combine_patches(
            patch_attribute(allocation, "split", _gives_every_member_a_share),
            # The cache would mix the shares of runs with and without the bug.
            patch_attribute(
                allocation,
                "_spans_for_attempt",
                allocation._spans_for_attempt.__wrapped__,  # noqa: SLF001
            ),
        ),
        profiles=(PROFILE,),
    ),
    Mutant(
        "standby-copies-without-pause",
        "a standby member takes every long round for a stall, and fetches the state",
        patch_attribute(catch_up, "STALL_ENTRY_FACTOR", 0),
        profiles=(PROFILE,),
    ),
    Mutant(
        "newcomer-not-timed",
        "timings outside the rounds are published only in single-node mode",
        combine_patches(
            *(
                patch_attribute(module, "unpublished_timings", _publishes_only_followers)
                for module in (timings, proposals, admissions)
            )
        ),
        profiles=(PROFILE,),
    ),
    Mutant(
        "idle-member-not-timed",
        "a member without a share is never timed again, so a passing load excludes it",
        patch_attribute(timings.OwnTimings, "_is_due", _is_never_due),
        profiles=(PROFILE,),
    ),
)
