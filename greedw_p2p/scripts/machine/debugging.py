"""Keeps a script from waiting for its user on a member, or in greedw's own calls of its code."""

import bdb
import builtins
import getpass
import pdb
import sys
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Final, NoReturn

from greedw_p2p.compute import patches
from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.scripts.machine.offline import OFFLINE_VARIABLES

MEMBER_VARIABLES: Final = OFFLINE_VARIABLES | {"GREEDW_MEMBER": "1"}
"""The environment of a script on a member, which libraries read when they are imported."""

_BREAKPOINTS: Final = (sys, "breakpointhook"), (pdb.Pdb, "set_trace")
"""The class is patched, because a script may have imported ``pdb.set_trace`` by name."""


def disable_interaction() -> None:
    """Make breakpoints do nothing and prompts fail, for the rest of a member's process."""
    for owner, name in _BREAKPOINTS:
        patches.replace(owner, name, patches.do_nothing)
    patches.replace(builtins, "input", _refuse_input)
    patches.replace(getpass, "getpass", _refuse_input)


@contextmanager
def without_breakpoints() -> Generator[None]:
    """Ignore breakpoints during a check, whose samples and weights are not those of a step."""
    with ExitStack() as stack:
        for owner, name in () if sys.breakpointhook is patches.do_nothing else _BREAKPOINTS:
            stack.enter_context(patches.replace(owner, name, _ignore_with_warning))
        if isinstance(getattr(sys.gettrace(), "__self__", None), bdb.Bdb):
            stack.callback(sys.settrace, sys.gettrace())
            sys.settrace(None)
        yield


def _ignore_with_warning(*_: object, **__: object) -> None:
    _warn_once()


@cache
def _warn_once() -> None:
    print_warning(
        "a breakpoint in the loss or the data set is ignored, because the cluster computes the "
        "training steps. To debug a step, run the script with python"
    )


def _refuse_input(*_: object, **__: object) -> NoReturn:
    raise EOFError(  # as for any empty input, which a script may handle
        "input() has no terminal on the other machines. Pass the value as an argument, or skip "
        "the question if GREEDW_MEMBER is set"
    )
