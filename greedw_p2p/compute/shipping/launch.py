"""A program's launch environment for ``check``, ``train``, ``export`` and ``predict``.

The working directory holds a copy of the program's files. ``sys.argv`` has the file name and the
arguments that followed ``--``. The environment has the variables that describe the machine, plus
those of ``--env``. Arguments and variables are packed with the program, so they reach every member
that runs it, and last as long as the job's checkpoints. Of a credential, only the name is packed.
"""

import ast
import os
import re
import secrets
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import relocation
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.credentials import may_hold_secret
from greedw_p2p.compute.shipping.file_layout import FileLayout, decoded, is_within
from greedw_p2p.compute.shipping.imports import PARSE_ERRORS
from greedw_p2p.compute.shipping.start_variables import START_VARIABLES
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, pack, unpack

LAUNCH_FILE: Final = ".launch"

_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)

_READ_AT_START: Final = re.compile(r"(PYTHON|LD_|GREEDW_)\w*|(OMP|OPENBLAS|MKL|NUMBA)_NUM_THREADS")
"""Variables that a process reads before it loads the program. A job can set only those that
are among the ``START_VARIABLES``."""

_MACHINE_SPECIFIC: Final = re.compile(
    r"HOME|PATH|PWD|USER|LOGNAME|SHELL|HOSTNAME|TMPDIR|TERM|LANG|TZ|_"
    r"|(LC|XDG|CUDA)_(?!LAUNCH_BLOCKING)\w+"
)
"""Variables that are expected to differ between machines."""

_LAUNCHER_SPECIFIC: Final = re.compile(
    r"SHLVL|OLDPWD|PS1|COLUMNS|LINES|MAKEFLAGS|MAKELEVEL|MFLAGS|VIRTUAL_ENV\w*"
    r"|_*(KMP|CONDA|UV|SLURM|QT)_\w+"
    r"|\w+_(HOME|CACHE|CACHE_DIR|PROXY|VISIBLE_DEVICES)",
    re.IGNORECASE,
)
"""Variables with which shells, launchers and their libraries describe their own machine."""

_SECRET: Final = re.compile(
    r"\w*(SECRET|PASSW|CREDENTIAL|WEBHOOK|CONNECTION_?STR|(TOKEN|KEY|PASS|PWD|AUTH|DSN|_PAT)[_=])"
    r"|.*://[^/]*@",
    re.IGNORECASE,
)
"""Matches the start of a ``NAME=VALUE`` that probably holds a credential."""

_SECRET_CHARS_MIN: Final = 8
"""A shorter value is a setting, such as ``EOS_TOKEN=</s>``, unless its name says otherwise."""

_CERTAIN_NAME: Final = re.compile(
    r"\w*(PASSWORD|PASSWD|PASSPHRASE|SECRET|API_KEY|(DB|SQL)_(PASS|PWD))|HF_TOKEN", re.IGNORECASE
)

_SETTING: Final = re.compile(
    r"""\w+=([01]|true|false|yes|no|none)
    | \w*TOKEN=(<.*>|\[\w+\])
    | (\w+_)?(LABEL|TEXT|IMAGE|INPUT|OUTPUT|TARGET|PROMPT|METRIC|SORT)_KEY=[a-z_./]+\d?
    | \w+_(FILE|DIR|COLUMN|FIELD|TYPE|MODE|BUDGET|LIMIT)=[\w./~-]+""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a ``NAME=VALUE`` that only resembles a credential, such as a tokenizer's special token.
Its value must remain readable in the output, and be stored for a resumed job."""


class LaunchSettings(Record, frozen=True):
    """A program's arguments and variables, as bytes because they need not be valid UTF-8.

    ``origin`` is the directory from which the files were copied, on the machine that started the
    job. ``referenced_variables`` names the environment variables that the source appears to read
    and that ``--env`` does not set.

    ``credential_names`` lists the variables whose values are not packed. If there are any,
    ``nonce`` is random, so that programs with different values have different digests.

    ``started_s`` is the Unix time at which a script began to run in ``origin``; 0 for a program.
    """

    arguments: tuple[bytes, ...] = ()
    variables: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    origin: bytes = b""
    referenced_variables: tuple[str, ...] = ()
    credential_names: tuple[str, ...] = ()
    nonce: bytes = b""
    started_s: int = 0

    @classmethod
    def create(
        cls,
        bundle: Bundle,
        origin: Path,
        arguments: Sequence[str],
        variables: Iterable[str],
        *,
        is_new_process: bool = False,
    ) -> Self:
        """Build the launch settings. Each of ``variables`` is ``NAME`` or ``NAME=VALUE``.

        Raises:
            ValueError: a variable is not set in this process, or a job cannot set it.
        """
        given = dict(_parse_variable(one, is_new_process=is_new_process) for one in variables)
        referenced = tuple(sorted(set(referenced_variables(bundle)) - set(given)))
        names = tuple(n for n, value in given.items() if is_secret_variable(n, os.fsdecode(value)))
        encoded, nonce = tuple(map(os.fsencode, arguments)), secrets.token_bytes(16 if names else 0)
        return cls(encoded, given, os.fsencode(origin), referenced, names, nonce)

    @property
    def credentials(self) -> dict[str, bytes]:
        """The credentials among the variables; empty for settings that were read from a file."""
        return {n: value for n, value in self.variables.items() if n in self.credential_names}

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the launch settings in a program's directory. Version 0.2.0 packed none.

        Raises:
            ProgramError: the file is damaged.
        """
        try:
            return unpack((directory / LAUNCH_FILE).read_bytes(), cls)
        except FileNotFoundError:
            return cls()
        except (OSError, MalformedMessageError) as error:
            raise ProgramError(f"the program's arguments cannot be read: {error}") from error

    def added_to(self, bundle: Bundle) -> Bundle:
        """Return the bundle with these settings added as ``LAUNCH_FILE``, without credentials."""
        public = {n: value for n, value in self.variables.items() if n not in self.credential_names}
        stored = msgspec.structs.replace(self, variables=public)
        return Bundle(bundle.main, {**bundle.files, LAUNCH_FILE: pack(stored)})

    def enter(self, path: Path) -> "Argv":
        """Prepare this process for importing the program's main file."""
        relocation.install(path.parent)
        os.chdir(path.parent)
        if str(path.parent) not in sys.path:
            sys.path.insert(0, str(path.parent))
        os.environ.update({name: _translated(value) for name, value in self.variables.items()})
        argv = sys.argv = Argv([path.name, *map(_translated, self.arguments)])
        return argv

    def inherited_variables(self, environment: Mapping[str, str]) -> list[str]:
        """Return the variables in ``environment`` that the program may read without ``--env``."""
        return [name for name in self.referenced_variables if name in environment]


class Argv(list[str]):
    """A ``sys.argv`` that records whether any argument was read."""

    is_read = False

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401
        self.is_read |= index != 0
        return list.__getitem__(self, index)  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]

    def __iter__(self) -> Iterator[str]:
        self.is_read = True
        return super().__iter__()

    def __contains__(self, word: object) -> bool:
        self.is_read = True
        return super().__contains__(word)


def original_projects(directory: Path) -> list[str]:
    """Return the paths of the project that a program's directory copies; raises ProgramError."""
    origin = os.fsdecode(LaunchSettings.read(directory).origin)
    if not origin:
        return []
    layout = FileLayout.read(directory)
    # The origin can be a common parent of the project and its data.
    paths = map(layout.path_of, decoded(layout.spellings).values())
    return [origin, *(path for path in paths if is_within(path, origin))]


def portable_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return those of a launcher's variables that the members get without ``--env``."""
    local = _READ_AT_START, _MACHINE_SPECIFIC, _LAUNCHER_SPECIFIC
    return {
        name: value
        for name, value in variables.items()
        if _NAME.fullmatch(name)
        and not any(pattern.fullmatch(name) for pattern in local)
        and not _may_be_secret(name, value)
    }


def is_secret_variable(name: str, value: str) -> bool:
    """Return whether a variable's value must be neither stored nor shown.

    The path of a key file is no secret, and members need it translated.
    """
    if _SETTING.fullmatch(f"{name}={value}"):
        return may_hold_secret(name, os.fsencode(value))
    if _CERTAIN_NAME.fullmatch(name):
        return bool(value)
    is_setting = len(value) < _SECRET_CHARS_MIN or os.path.exists(value)
    return not is_setting and _may_be_secret(name, value)


def _may_be_secret(name: str, value: str) -> bool:
    return bool(_SECRET.match(f"{name}={value}")) or may_hold_secret(name, os.fsencode(value))


def _parse_variable(given: str, *, is_new_process: bool) -> tuple[str, bytes]:
    name, has_value, value = given.partition("=")
    if not _NAME.fullmatch(name):
        shown = f"{name}=..." if is_secret_variable(name, value) else given
        raise ValueError(f"{shown!r} is neither NAME nor NAME=VALUE")
    if _READ_AT_START.fullmatch(name) and not is_new_process and name not in START_VARIABLES:
        is_thread_limit = name.endswith("_NUM_THREADS")
        remedy = "use the setting threads of greedwd" if is_thread_limit else "omit it"
        raise ValueError(f"{name} is read before the program is loaded; {remedy}")
    if not has_value and name not in os.environ:
        raise ValueError(f"{name} is not set in this shell; export it, or give {name}=VALUE")
    return name, os.fsencode(value if has_value else os.environ[name])


def _translated(text: bytes) -> str:
    return relocation.translate(os.fsdecode(text))


def referenced_variables(bundle: Bundle) -> Iterator[str]:
    """Yield the string literals that may name a variable, in files that read the environment."""
    for name, source in bundle.files.items():
        if not name.endswith(".py") or not re.search(rb"environ|getenv|expandvars", source):
            continue
        try:
            tree = ast.parse(source)
        except PARSE_ERRORS:  # sent by --with, and never imported
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                for word in (node.value, *re.findall(r"\$\{?(\w+)", node.value)):
                    is_special = _MACHINE_SPECIFIC.fullmatch(word) or _READ_AT_START.fullmatch(word)
                    if _NAME.fullmatch(word) and not is_special:
                        yield word
