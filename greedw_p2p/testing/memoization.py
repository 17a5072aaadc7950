"""Memoization of values that all simulated nodes compute identically, such as views and plans.

The memoized functions are pure, and the nodes of one simulation pass them the same objects, because
messages are delivered without serialization. Real nodes compute the results in parallel, whereas
simulated nodes would repeat the work one after another. A run has the same trace with and without
memoization.
"""

from collections import OrderedDict
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, ParamSpec, TypeVar

from greedw_p2p.cluster.log import ledger
from greedw_p2p.cluster.log.audit import trail_after
from greedw_p2p.cluster.node.consensus import attempts, leading
from greedw_p2p.cluster.node.consensus.attempt_plan import plan_attempt
from greedw_p2p.cluster.node.reporting import changes, current_plan
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.plan.shares import stealable_blocks
from greedw_p2p.plan.shares.reported_speeds import implausible_reports
from greedw_p2p.plan.shares.stealable_blocks import expected_schedule
from greedw_p2p.plan.view import Workload
from greedw_p2p.testing.mutants.mutant import patch_attribute

CACHE_SIZE: Final = 64

P = ParamSpec("P")
ResultT = TypeVar("ResultT")


def memoize(
    function: Callable[P, ResultT], by_value: tuple[type, ...] = (Workload, RemainingWork)
) -> Callable[P, ResultT]:
    """Memoize a function by the identity of its arguments, which must be immutable.

    Arguments of the types in ``by_value`` are compared by equality instead, because each node
    creates its own instances.
    """
    cache: OrderedDict[tuple[object, ...], tuple[Any, ResultT]] = OrderedDict()

    def call(*args: P.args, **kwargs: P.kwargs) -> ResultT:
        assert not kwargs, "the cache key supports only positional arguments"
        named = zip(args, map(id, args), strict=True)
        key = tuple(arg if isinstance(arg, by_value) else identity for arg, identity in named)
        found = cache.get(key)
        if found is None:
            # Keep the arguments alive, so that no other object can reuse their ids.
            found = cache[key] = (args, function(*args, **kwargs))
            if len(cache) > CACHE_SIZE:
                cache.popitem(last=False)
        return found[1]

    return call


@contextmanager
def memoized_plans() -> Generator[None]:
    """Share computed views and plans among all simulated nodes within this context."""
    plan = memoize(plan_attempt)
    with ExitStack() as stack:
        stack.enter_context(patch_attribute(ledger, "next_view", memoize(next_view))())
        stack.enter_context(patch_attribute(ledger, "trail_after", memoize(trail_after))())
        stack.enter_context(patch_attribute(attempts, "plan_attempt", plan)())
        stack.enter_context(patch_attribute(leading, "plan_attempt", plan)())
        stack.enter_context(
            patch_attribute(changes, "implausible_reports", memoize(implausible_reports))()
        )
        stack.enter_context(patch_attribute(changes, "shares_of", memoize(changes.shares_of))())
        stack.enter_context(
            patch_attribute(stealable_blocks, "expected_schedule", memoize(expected_schedule))()
        )
        # Plans for status reports, which tests request hundreds of times per second.
        among = memoize(current_plan.plan_among, (tuple, int, str))
        of_start = memoize(current_plan.plan_of_start, (int,))
        stack.enter_context(patch_attribute(current_plan, "plan_among", among)())
        stack.enter_context(patch_attribute(current_plan, "plan_of_start", of_start)())
        yield
