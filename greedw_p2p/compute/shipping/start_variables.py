"""The user's variables that change what Python computes, and that it reads only at its start.

Every process that runs a user's code starts with the user's values of them, and never with those of
a daemon. Without a fixed hash seed it gets ``DEFAULT_HASH_SEED``, which is one of the seeds that
Python could have drawn: sets of strings must have one order on all machines and after a restart.

Every Python process of a command imports this module, so it uses only the standard library.
"""

import locale
import os
import sys
from collections.abc import Mapping
from typing import Final

HASH_SEED: Final = "PYTHONHASHSEED"
DEFAULT_HASH_SEED: Final = "0"
START_VARIABLES: Final = (HASH_SEED, "PYTHONOPTIMIZE", "PYTHONUTF8", "TZ")

_LOCALE: Final = "LC_ALL"
"""Is sent only for another encoding than UTF-8, because a member may lack the user's locale."""

_HIDDEN_SEED: Final = "_GREEDW_HASH_SEED"
"""Has the user's value of ``HASH_SEED`` while Python starts with the default."""


def start_variables_in(variables: Mapping[str, str]) -> dict[str, str]:
    """Return those of an environment."""
    return {name: variables[name] for name in START_VARIABLES if name in variables}


def encode_start_variables(variables: Mapping[str, str]) -> dict[str, bytes]:
    """Return those of an environment in their stored form."""
    return {name: os.fsencode(value) for name, value in start_variables_in(variables).items()}


def with_start_variables(environment: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Replace those of an environment, and remove the ones that ``own`` lacks."""
    others = {name: value for name, value in environment.items() if name not in START_VARIABLES}
    return {**others, **own}


def own_start_variables() -> dict[str, str]:
    """Return the variables with which another Python would have this process's settings.

    Call it before the user's code, which often assigns the hash seed without any effect.
    """
    variables = start_variables_in(os.environ)
    if sys.flags.optimize:  # the option -O sets it too
        variables["PYTHONOPTIMIZE"] = str(sys.flags.optimize)
    if _has_legacy_encoding():
        variables |= {"PYTHONUTF8": "0", _LOCALE: locale.setlocale(locale.LC_CTYPE)}
    return variables


def worker_variables(sent: Mapping[str, bytes]) -> dict[str, str]:
    """Return the start variables of a process that repeats a user's code with a job's variables."""
    names = *START_VARIABLES, _LOCALE
    variables = {name: os.fsdecode(sent[name]) for name in names if name in sent}
    if not _is_fixed(variables.get(HASH_SEED, "")):
        variables[HASH_SEED] = DEFAULT_HASH_SEED
    if _has_legacy_encoding() and _LOCALE not in variables:
        variables["PYTHONUTF8"] = "1"
    return variables


def fix_hash_seed() -> None:
    """Start this interpreter again if it has drawn its hash seed.

    The command does not see the default, because it would take that for the user's choice, as in
    ``PYTHONHASHSEED=${PYTHONHASHSEED:-42}``.
    """
    if (hidden := os.environ.pop(_HIDDEN_SEED, None)) is not None:
        del os.environ[HASH_SEED]
        if hidden:
            os.environ[HASH_SEED] = hidden
    elif not _is_fixed(given := os.environ.get(HASH_SEED, "")) and sys.orig_argv:
        variables = os.environ | {HASH_SEED: DEFAULT_HASH_SEED, _HIDDEN_SEED: given}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], variables)  # noqa: S606


def hide_default_hash_seed() -> None:
    """Make a worker's hash seed look unset to its script, but keep it for subprocesses."""
    if (seed := os.environ.pop(HASH_SEED, None)) is not None:
        os.putenv(HASH_SEED, seed)


def _is_fixed(seed: str) -> bool:
    return seed not in {"", "random"}


def _has_legacy_encoding() -> bool:
    return not sys.flags.utf8_mode and locale.getencoding().lower() != "utf-8"
