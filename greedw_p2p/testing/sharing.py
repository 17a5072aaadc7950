"""Memoization of what all simulated nodes compute identically, such as views and plans.

The memoized functions are pure, and the nodes of one simulation pass them the same objects, because
messages are delivered without serialization. Real nodes compute the results in parallel, whereas
simulated nodes would repeat the work one after another. A run has the same trace with and without
memoization.
"""

from collections import OrderedDict
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from types import NoneType
from typing import Any, Final, ParamSpec, TypeVar

from greedw_p2p.log import ledger
from greedw_p2p.log.audit import folded
from greedw_p2p.node.agreement import attempts, leading
from greedw_p2p.node.agreement.attempt_plan import plan_attempt
from greedw_p2p.node.telling import changes, report
from greedw_p2p.plan.fold import next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.shares import division
from greedw_p2p.plan.shares.division import foreseen
from greedw_p2p.plan.shares.told_speeds import implausible
from greedw_p2p.testing.mutants.mutant import replaced
from greedw_p2p.view import Traffic

KEPT: Final = 64

P = ParamSpec("P")
ResultT = TypeVar("ResultT")


def shared(
    function: Callable[P, ResultT], made_anew: tuple[type, ...] = (Traffic,)
) -> Callable[P, ResultT]:
    """Memoize a function by the identity of its arguments, which must be immutable.

    Arguments of the types in ``made_anew`` are compared by equality instead, because each node
    creates its own instances.
    """
    known: OrderedDict[tuple[object, ...], tuple[Any, ResultT]] = OrderedDict()

    def call(*args: P.args, **kwargs: P.kwargs) -> ResultT:
        assert not kwargs, "the cache key supports only positional arguments"
        named = zip(args, map(id, args), strict=True)
        key = tuple(arg if isinstance(arg, made_anew) else number for arg, number in named)
        found = known.get(key)
        if found is None:
            # Keep the arguments alive, so that no other object can reuse their ids.
            found = known[key] = (args, function(*args, **kwargs))
            if len(known) > KEPT:
                known.popitem(last=False)
        return found[1]

    return call


@contextmanager
def shared_plans() -> Generator[None]:
    """Share computed views and plans among all simulated nodes within this context."""
    plan = shared(plan_attempt)
    with ExitStack() as stack:
        stack.enter_context(replaced(ledger, "next_view", shared(next_view))())
        stack.enter_context(replaced(ledger, "folded", shared(folded))())
        stack.enter_context(replaced(attempts, "plan_attempt", plan)())
        stack.enter_context(replaced(leading, "plan_attempt", plan)())
        stack.enter_context(replaced(changes, "implausible", shared(implausible))())
        stack.enter_context(replaced(changes, "shares_of", shared(changes.shares_of))())
        stack.enter_context(replaced(division, "foreseen", shared(foreseen))())
        # Plans for status reports, which tests request hundreds of times per second.
        shown = shared(make_plan, (tuple, int, str, NoneType))
        stack.enter_context(replaced(report, "make_plan", shown)())
        yield
