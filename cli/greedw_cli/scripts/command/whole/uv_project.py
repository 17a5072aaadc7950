"""The prefix ``uv run`` of a command, and the lock file of uv.

greedw installs what ``uv run`` would, because uv would create an environment for each copy of the
project, and would take the locked build of PyTorch for any GPU.
"""

import getopt
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Self

from uv import find_uv_bin

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping.declared_requirements import (
    Declaration,
    parse_entries,
)
from greedw_p2p.compute.shipping.distributions import name_of

LOCK_FILE: Final = "uv.lock"

_SELECTIONS: Final = ("all-extras", "all-groups", "extra=", "group=", "no-dev", "no-group=")
"""The options that choose among the locked packages. ``uv export`` has them too."""

_OPTIONS: Final = (
    *_SELECTIONS,
    "frozen",
    "locked",
    "module",
    "python=",
    "quiet",
    "script",
    "with=",
)
_TIMEOUT_S: Final = 120.0

_OTHER_RELEASE: Final = re.compile(r"Required (uv )?version|unsupported schema version")
"""uv's errors if the project's ``required-version`` or its lock needs another release of uv."""


@dataclass(frozen=True, slots=True)
class UvRun:
    """A command that begins with ``uv run``, and has only options that greedw can apply."""

    command: tuple[str, ...]
    options: tuple[tuple[str, str], ...]

    @classmethod
    def parse(cls, words: Sequence[str]) -> Self | None:
        """Return None for any other command."""
        if [os.path.basename(word) for word in words[:2]] != ["uv", "run"]:
            return None
        try:
            options, command = getopt.getopt(list(words[2:]), "mp:qsw:", list(_OPTIONS))
        except getopt.GetoptError:
            return None
        is_module = any(name in {"-m", "--module"} for name, _ in options)
        run = cls((*["-m"] * is_module, *command), tuple(options))
        return run if command and re.fullmatch(r"(\d+\.\d+[.\d]*)?", run.python) else None

    @property
    def python(self) -> str:
        """The requested version of Python, or empty."""
        return "".join(self.values_of("-p", "--python")[-1:])

    @property
    def selections(self) -> list[str]:
        """The options that choose among the project's packages."""
        names = {f"--{one.removesuffix('=')}" for one in _SELECTIONS}
        return [
            f"{name}={value}".removesuffix("=") for name, value in self.options if name in names
        ]

    @property
    def may_lock(self) -> bool:
        """Whether uv would create or update the lock file."""
        return not self.values_of("--frozen", "--locked")

    def values_of(self, *names: str) -> list[str]:
        """Return the values of an option, given its spellings."""
        return [value for name, value in self.options if name in names]


def with_lock(
    project: Declaration, directory: Path, python: str, options: Sequence[str]
) -> Declaration:
    """Return a project's requirements in their locked versions, with all their dependencies.

    Without ``--frozen``, uv first updates the lock. Otherwise a requirement that the lock
    contradicts is newer, and stays. ``directory`` is that of the project, which may be a member of
    a workspace.

    Raises:
        ProgramError: uv cannot read the lock.
    """
    arguments = "export", "--no-hashes", "--no-emit-project", *options
    locked = parse_entries(LOCK_FILE, _lines_from_uv(arguments, directory), python)
    versions = {name_of(one): str(one.specifier).removeprefix("==") for one in locked.requirements}
    newer = tuple(
        one
        for one in project.requirements
        if not (version := versions.get(name_of(one))) or not one.specifier.contains(version, True)
    )
    merged = replace(project, requirements=newer, ignored=()).before(locked)
    return replace(merged, sources=(LOCK_FILE,))


def _lines_from_uv(arguments: Sequence[str], directory: Path) -> list[str]:
    """Return the output without comments. Old releases lack the options that omit those."""
    reasons: list[str] = []
    for command in _uv_commands(is_frozen="--frozen" in arguments):
        try:
            done = subprocess.run(  # noqa: S603 - on the user's own project
                [*command, *arguments, "--color=never"],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            reasons.append(str(error))
        else:
            if not done.returncode:
                lines = done.stdout.decode(errors="replace").splitlines()
                return [line for line in lines if not line.lstrip().startswith("#")]
            text = done.stderr.decode(errors="replace").split("error: ", 1)[-1]
            reasons.append(" ".join(text.split()))
        if not _OTHER_RELEASE.search(reasons[0]):
            break
    reason = next((one for one in reasons if not _OTHER_RELEASE.search(one)), reasons[0])
    raise ProgramError(f"uv cannot read {LOCK_FILE}: {reason[:400]}")


def _uv_commands(*, is_frozen: bool) -> Iterator[tuple[str, ...]]:
    """Yield greedw's uv, and then its substitutes for a project that excludes that release."""
    own = find_uv_bin()
    yield (own,)
    on_path = filter(None, (shutil.which("uv", path=one) for one in os.get_exec_path()))
    others = {os.path.realpath(one): os.path.abspath(one) for one in on_path}
    yield from ((path,) for real, path in others.items() if real != os.path.realpath(own))
    if is_frozen:  # reading a lock needs none of the settings, and changes no file
        yield own, "--no-config"
