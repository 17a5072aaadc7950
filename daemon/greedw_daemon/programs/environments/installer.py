"""Installs packages into a new job environment with uv.

uv sees only the environment's own packages. While it runs, the environment therefore holds a
*placeholder* for each distribution of the base: its metadata without any files. uv keeps the
placeholders that satisfy the requirements, and replaces the others.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement
from uv import find_uv_bin

from greedw_daemon.programs.environments.cache import python_of, site_directory_of
from greedw_daemon.system.terminal_text import plain
from greedw_p2p.errors import DataSetError
from greedw_p2p.programs.distributions import GREEDW, PYTORCH, Inventory, name_of

_PLACEHOLDER: Final = "greedw-placeholder"
_INDEX_VARIABLES: Final = (
    "UV_TORCH_BACKEND", "UV_DEFAULT_INDEX", "UV_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS", "UV_OFFLINE",
)  # fmt: skip
"""Variables with which the machine's owner chooses the source of PyTorch."""

_BACKEND: Final = re.compile(r"cpu|xpu|cu\d+|rocm[\d.]+")
_ACTIVITY: Final = re.compile(r"(?m)^ *(Downloading|Downloaded|Building|Built) (\S+)(.*)\n")
_UNSATISFIABLE: Final = 1
"""uv's exit code if the requirements cannot be installed. Other failures, such as those of the
network, have the code 2."""

_ERROR_CHARS_MAX: Final = 600


@dataclass(frozen=True, slots=True)
class Choice:
    """The acceptable requirements for one package, best first."""

    candidates: tuple[Requirement, ...]
    is_optional: bool = False


class _UvError(DataSetError):
    def __init__(self, output: str, code: int) -> None:
        start = re.search(r"(?m)^ *(error:|×)", output)  # noqa: RUF001 - as uv prints it
        words = re.sub(r"[×│├╰─▶]", " ", output[start.start() if start else 0 :]).split()  # noqa: RUF001
        text = plain(" ".join(words)).removeprefix("error: ")
        if len(text) > _ERROR_CHARS_MAX:
            text = f"{text[: _ERROR_CHARS_MAX // 2]} ... {text[-_ERROR_CHARS_MAX // 2 :]}"
        super().__init__(f"uv: {text.rstrip('.') or f'exit status {code}'}")
        self.is_unsatisfiable: Final = code == _UNSATISFIABLE


class Installer:
    """Runs uv for one environment. ``wait`` reports an activity, pauses, and raises to cancel."""

    def __init__(
        self,
        environment: Path,
        base: Inventory,
        downloads: Path,
        lock: int,
        wait: Callable[[str], None],
    ) -> None:
        self._environment, self._base, self._lock, self._wait = environment, base, lock, wait
        self._variables = {"UV_CACHE_DIR": str(downloads), "UV_LINK_MODE": "hardlink"} | os.environ
        self._backend = _torch_backend(base)

    def install(self, choices: Sequence[Choice], constraints: Sequence[Requirement]) -> None:
        """Install the best candidates, or else the first possible candidate of each package.

        Raises:
            DataSetError: a package that is not optional has no possible candidate, or uv failed.
        """
        placeholders = [self._write_placeholder(name) for name in self._base.versions]
        own = (Requirement(f"{n}=={v}") for n, v in self._base.versions.items() if n in PYTORCH)
        chosen = [*own, *self._base.requirements_of(GREEDW)]
        if self._try([*chosen, *(choice.candidates[0] for choice in choices)], constraints):
            for choice in choices:
                error = None
                for candidate in choice.candidates:
                    if (failure := self._try([*chosen, candidate], ())) is None:
                        chosen.append(candidate)
                        break
                    error = error or failure
                else:
                    if error is not None and not choice.is_optional:
                        raise error
        for placeholder in placeholders:
            if (placeholder / _PLACEHOLDER).exists():
                shutil.rmtree(placeholder)

    def _write_placeholder(self, name: str) -> Path:
        version, distribution = self._base.versions[name], self._base.distributions[name]
        requires: Iterable[str | Requirement] = distribution.requires or ()
        if name in PYTORCH:  # conda and Linux distributions supply CUDA without Python packages
            installed = self._base.versions
            requires = [r for r in self._base.requirements_of(name) if name_of(r) in installed]
        extras = distribution.metadata.get_all("Provides-Extra") or ()
        directory = site_directory_of(self._environment) / (
            f"{name.replace('-', '_')}-{version}.dist-info"
        )
        directory.mkdir()
        lines = (
            *("Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"),
            *(f"Requires-Dist: {requirement}" for requirement in requires),
            *(f"Provides-Extra: {extra}" for extra in extras),
        )
        (directory / "METADATA").write_text("\n".join(lines) + "\n", encoding="utf-8")
        (directory / _PLACEHOLDER).touch()
        files = ("METADATA", "RECORD", _PLACEHOLDER)
        (directory / "RECORD").write_text("".join(f"{directory.name}/{f},,\n" for f in files))
        return directory

    def _try(
        self, requirements: Iterable[Requirement], constraints: Iterable[Requirement]
    ) -> DataSetError | None:
        """Install requirements. Return the error if they are unsatisfiable; raise other errors."""
        for file, entries in (("requirements.txt", requirements), ("constraints.txt", constraints)):
            (self._environment / file).write_text("".join(map(_line, entries)), encoding="utf-8")
        while True:
            try:
                self._run_uv()
            except _UvError as error:
                if error.is_unsatisfiable:
                    return error
                if not self._backend:
                    raise
                self._backend = ""  # PyTorch's index may be unreachable where the default is not
            else:
                return None

    def _run_uv(self) -> None:
        command = [
            *(find_uv_bin(), "pip", "install", "--no-progress", "--color=never"),
            f"--python={python_of(self._environment)}",
            "--project=/",  # a uv.toml in a parent directory, such as /tmp, may be another user's
            *("--requirements=requirements.txt", "--constraints=constraints.txt"),
            *([f"--torch-backend={self._backend}"] if self._backend else []),
        ]
        log = self._environment / "uv.log"
        with (
            log.open("wb") as output,
            subprocess.Popen(  # noqa: S603 - no argument comes from a job
                command,
                cwd=self._environment,
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=(self._lock,),  # no other build may start while an orphaned uv writes
            ) as process,
        ):
            try:
                while process.poll() is None:
                    self._wait(_activity(log.read_text("utf-8", "replace")))
            finally:
                process.kill()
        if process.returncode:
            raise _UvError(log.read_text("utf-8", "replace"), process.returncode)


def _line(requirement: Requirement) -> str:
    """Return a line for uv. A normalized name has no dot, so uv cannot take it for a file."""
    extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
    return f"{name_of(requirement)}{extras}{requirement.specifier}\n"


def _torch_backend(base: Inventory) -> str:
    """Return uv's name for the base's PyTorch build, or ``auto`` to let uv detect the GPU.

    The result is empty if PyTorch's packages come from the same index as all others.
    """
    if any(map(os.environ.get, _INDEX_VARIABLES)):
        return ""
    if "torch" not in base.versions:
        return "auto"
    tag = base.versions["torch"].local or ""
    return tag if _BACKEND.fullmatch(tag) else ""


def _activity(output: str) -> str:
    """Describe what uv is doing, given its output so far."""
    pending: dict[str, str] = {}
    for verb, package, size in _ACTIVITY.findall(output):
        if verb.endswith("ing"):
            pending[package] = f"{verb.lower()} {package}{size}"
        else:
            pending.pop(package, None)
    if not pending:
        return "unpacking" if "Resolved " in output else "resolving versions"
    first, *others = pending.values()
    return plain(first) + (f" and {len(others)} more" if others else "")
