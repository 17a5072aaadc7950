"""Scenarios that cover the transitions of a script's role. It needs PyTorch."""

import contextlib
import dataclasses
import itertools
from typing import get_args

from greedw_p2p.scripts.script_process import script_role as roles
from tests.scripts.faulty_runs import Fault, Scenario

OPERATION_IN_ROLE = {
    "Starting": ("default", "reserve"),
    "Observing": ("default", "complete_offer"),
    "Submitting": ("queued", "submit"),
    "Queued": ("queued", "replace_queued"),
    "Offered": ("default", "JobReady"),
    "HandingOver": ("default", "hand_over"),
    "Following": ("default", "loss_of"),
}
CHANGE = ((4, "change"),)
SCENARIOS = [
    *map(Scenario, ("default", "waiting", "queued", "replaced", "restart")),
    Scenario("submitted", CHANGE),
    Scenario(actions=((2, "diverge"), (3, "diverge")), faults=(Fault("note_own_steps", "bug", 5),)),
    Scenario(actions=((6, "break"),)),
    Scenario(faults=(Fault("forget_gradients", "bug"),)),
    Scenario(actions=CHANGE, faults=(Fault("end", "interrupt"),)),
]
for error in ("bug", "refusal", "interrupt"):
    SCENARIOS.append(Scenario(actions=CHANGE, faults=(Fault("start_seconds", error),)))
    for start, operation in OPERATION_IN_ROLE.values():
        SCENARIOS.append(Scenario(start, faults=(Fault(operation, error),)))


def all_transitions():
    found = set()
    for role, event in itertools.product(get_args(roles.Role), get_args(roles.Event)):
        with contextlib.suppress(AssertionError):  # the event cannot occur in the role
            roles.transition(role(*dataclasses.fields(role)), event(*event._fields))
            found.add((role.__name__, event.__name__))
    return found
