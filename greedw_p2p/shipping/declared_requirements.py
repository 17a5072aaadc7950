"""The requirements that a program declares: inline metadata (PEP 723), or ``requirements.txt``."""

import re
import tomllib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from packaging.markers import UndefinedComparison, UndefinedEnvironmentName
from packaging.requirements import InvalidRequirement, Requirement

from greedw_p2p.program_errors import ProgramError
from greedw_p2p.shipping.distributions import GREEDW, name_of

_FILE: Final = "requirements.txt"
_METADATA: Final = re.compile(r"(?m)^# /// script$\s(?P<content>(^#(| .*)$\s)+?)^# ///$")
_COMMENT_OR_HASH: Final = re.compile(r"(^|\s)(#.*|--hash[= ]\S+)")
_ARCHIVES: Final = (".whl", ".zip", ".tar.gz")


class _Metadata(msgspec.Struct, frozen=True):
    dependencies: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Declaration:
    """The requirements in the file ``source`` that apply to this machine.

    ``ignored`` holds the options, paths and URLs, which greedw never installs.
    """

    source: str = ""
    requirements: tuple[Requirement, ...] = ()
    ignored: tuple[str, ...] = ()


def read_declaration(program: Path) -> Declaration:
    """Return the requirements in a program's inline metadata, or else in ``requirements.txt``.

    That file is next to the program, or in the working directory if the program is below it. The
    program need not exist, as for an installed command.

    Raises:
        ProgramError: a file is unreadable, or the inline metadata is invalid.
    """
    program = program.absolute()
    if block := _METADATA.search(_read_text(program) if program.exists() else ""):
        text = "".join(f"{line[2:]}\n" for line in block["content"].splitlines())
        try:
            return _parse(
                program.name, msgspec.convert(tomllib.loads(text), _Metadata).dependencies
            )
        except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
            raise ProgramError(
                f"the '# /// script' block of {program.name} is invalid: {error}",
                hint='it must be TOML, such as: # dependencies = ["transformers>=5"]',
            ) from error
    for directory in (program.parent, Path.cwd()):
        if program.is_relative_to(directory) and (directory / _FILE).is_file():
            lines = _read_text(directory / _FILE).replace("\\\n", " ").splitlines()
            return _parse(_FILE, tuple(_COMMENT_OR_HASH.sub("", line) for line in lines))
    return Declaration()


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ProgramError(f"{path.name} cannot be read: {error.strerror}") from error


def _parse(source: str, entries: tuple[str, ...]) -> Declaration:
    requirements: list[Requirement] = []
    ignored: list[str] = []
    for entry in filter(None, map(str.strip, entries)):
        with suppress(InvalidRequirement, UndefinedComparison, UndefinedEnvironmentName):
            requirement = Requirement(entry)
            if not requirement.url and not requirement.name.endswith(_ARCHIVES):
                marker, requirement.marker = requirement.marker, None
                is_greedw = name_of(requirement) in {GREEDW, "greedw"}  # the module is named so
                if not is_greedw and (marker is None or marker.evaluate()):
                    requirements.append(requirement)
                continue
        ignored.append(entry)
    return Declaration(source, tuple(requirements), tuple(ignored))
