"""Checks a process's libraries against the table in ``private_names.py``.

Only imported modules are examined, and nothing here imports a library.

- The default mode checks at the training call, because other processes of a command, and other
  frameworks of a script, do not matter. Hooks that run earlier must skip a missing name.
- Ranks have no training call, so they check each module after its import. Members also do that.
- The attributes of a script's objects are checked as soon as they exist, before the first step.

A check must precede greedw's assignment of a name, which would create it.
"""

import inspect
import platform
import re
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import partial
from importlib.machinery import PathFinder
from typing import Any, Final, NoReturn

from greedw_p2p.compute import patches
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.program_errors import ProgramError, format_names, install_command
from greedw_p2p.scripts.libraries.private_names import (
    LIBRARIES,
    PRIVATE_NAMES,
    NameOwner,
    OwnerKind,
    PrivateName,
    RunKind,
)
from greedw_p2p.scripts.script_code.origins import class_of, library_classes

_PATH_STEP: Final = re.compile(r"\[(?P<key>.*?)\]|(?P<attribute>\w+)")
_RELEASE: Final = re.compile(r"\d+(\.\d+)+")


def _raise(error: ProgramError) -> NoReturn:
    raise error


class LibraryCheck:
    """The checks for one kind of run."""

    def __init__(
        self,
        kind: RunKind,
        machine: str = "",
        refuse: Callable[[ProgramError], NoReturn] = _raise,
    ) -> None:
        """``machine`` defaults to the host name. ``refuse`` gets the error of a failed check."""
        self._kind, self._refuse = kind, refuse
        self._machine = machine or platform.node()
        self._rows: Final = [row for row in PRIVATE_NAMES if row.needed_by & kind]

    def check_imported(self) -> None:
        """Check all imported libraries."""
        for package in LIBRARIES:
            self._check_package(package)

    def check_at_import(self, note: Callable[[str], None] = lambda _: None) -> None:
        """Check each module after its import, before the callbacks that are registered later."""

        def check_and_note(package: str, _module: object) -> None:
            self._check_package(package)
            if text := _note_on(package):
                note(text)

        def check_module(name: str, _module: object) -> None:
            self._check_rows(row for row in self._rows if row.owner.module == name)

        modules = dict.fromkeys(row.owner.module for row in self._rows)
        for package in dict.fromkeys(row.package for row in self._rows):
            after_import(package, partial(check_and_note, package))
        for name in modules:
            if name not in LIBRARIES:
                after_import(name, partial(check_module, name))

    def check_objects(self, *values: object) -> None:
        """Check the attributes of a script's objects. Those of unlisted classes are ignored."""
        self._report(
            row
            for value in values
            for row in self._rows
            if _is_instance(value, row.owner) and _applies(row) and not _has_path(value, row)
        )

    @contextmanager
    def checking_patches(self) -> Generator[None]:
        """Report a name that the registry cannot replace, also a public one without a row."""
        try:
            yield
        except patches.MissingAttributeError as error:
            owner = error.obj
            classes = (owner if isinstance(owner, type) else type(owner)).__mro__
            for module in getattr(owner, "__name__", ""), *(one.__module__ for one in classes):
                if (package := module.partition(".")[0]) in LIBRARIES:
                    self._fail(package, f"lacks {error.name}, which greedw needs")
            raise

    def notes(self) -> list[str]:
        """Return a note on each imported library that is newer than the tested releases.

        Libraries without private names in this kind of run get none, because a framework often
        imports them without using them.
        """
        packages = dict.fromkeys(row.package for row in self._rows)
        return [note for note in dict.fromkeys(map(_note_on, packages)) if note]

    def _check_package(self, package: str) -> None:
        if sys.modules.get(package) is None:
            return
        library = LIBRARIES[package]
        is_required = library.required_by is not None and library.required_by & self._kind
        if is_required and _release_of(package) < _numbers(library.oldest)[:2]:
            oldest = library.oldest.rpartition(".")[0]
            self._fail(package, f"is not supported: greedw needs {oldest} or newer")
        self._check_rows(row for row in self._rows if row.package == package)

    def _check_rows(self, rows: Iterable[PrivateName]) -> None:
        instances: dict[NameOwner, object] = {}
        self._report(row for row in rows if _applies(row) and _is_missing(row, instances))

    def _report(self, missing: Iterable[PrivateName]) -> None:
        if rows := list(missing):
            package = rows[0].package
            names = dict.fromkeys(_full_name(row) for row in rows if row.package == package)
            self._fail(package, f"lacks {format_names(list(names))}, which greedw needs")

    def _fail(self, package: str, problem: str) -> NoReturn:
        library = LIBRARIES[package]
        version = _version_of(package) or "of an unknown version"
        command = install_command([f"{library.distribution}=={library.tested}"])
        self._refuse(
            ProgramError(
                f"{library.title} {version} on {self._machine} {problem}",
                hint=f"install a tested release on that machine: {command}",
            )
        )


def _version_of(package: str) -> str:
    version = getattr(sys.modules.get(package), "__version__", None)
    return str(version) if isinstance(version, str) else ""


def _numbers(version: str) -> tuple[int, ...]:
    """Return a version's release numbers, so that a nightly build counts as its coming release."""
    found = _RELEASE.match(version)
    return tuple(map(int, found[0].split(".")[:3])) if found else ()


def _release_of(package: str) -> tuple[int, ...]:
    """Return an imported package's release. Without a version, assume the tested one."""
    return _numbers(_version_of(package)) or _numbers(LIBRARIES[package].tested)


def _note_on(package: str) -> str:
    """Return the note on a newer release, or "". It names no machine, so ranks' notes are equal."""
    library = LIBRARIES[package]
    newest = library.tested
    if (release := _release_of(package)) <= _numbers(newest):
        return ""
    return (
        f"{library.title} {'.'.join(map(str, release))} is newer than {newest}, the newest release "
        "that greedw is tested with. Compare a short run's result with one without greedw"
    )


def _applies(row: PrivateName) -> bool:
    release = _release_of(row.package)
    return release >= _numbers(row.since) and (not row.before or release < _numbers(row.before))


def _is_missing(row: PrivateName, instances: dict[NameOwner, object]) -> bool:
    """Return whether a name is known to be missing. ``instances`` caches the cheap instances."""
    owner = row.owner
    if owner.kind is OwnerKind.PACKAGE:
        return _is_module_missing(f"{owner.module}.{row.path}")
    if (module := sys.modules.get(owner.module)) is None:
        return _is_module_missing(owner.module)  # greedw's hook for its import would never run
    if owner.kind is not OwnerKind.INSTANCE:
        return not _has_path(module, row, owner.class_name)
    if owner.create is None:
        return False
    if owner not in instances:
        try:
            instances[owner] = owner.create(module)
        except (AttributeError, TypeError):  # the class is gone, or takes other arguments
            return True
    return not _has_path(instances[owner], row)


def _is_module_missing(name: str) -> bool:
    """Search an imported library. ``importlib.util.find_spec`` would import the parent modules."""
    found, *parts = name.split(".")
    if not _version_of(found):  # it may be a script's own module of the same name
        return False
    locations: Iterable[str] = getattr(sys.modules[found], "__path__", ())
    for part in parts:
        found = f"{found}.{part}"
        if (module := sys.modules.get(found)) is not None:
            locations = vars(module).get("__path__", ())
        elif (spec := PathFinder.find_spec(part, list(locations))) is not None:
            locations = spec.submodule_search_locations or ()
        else:
            return True
    return False


def _is_instance(value: object, owner: NameOwner) -> bool:
    if owner.kind is not OwnerKind.INSTANCE or owner.create is not None:
        return False
    name = f"{owner.module}.{owner.class_name}"
    return name in library_classes(class_of(value)) and owner.has_names(value)


def _has_path(start: object, row: PrivateName, prefix: str = "") -> bool:
    value: Any = start
    try:
        for step in _PATH_STEP.finditer(f"{prefix}.{row.path}"):
            value = value[step["key"]] if step["key"] else getattr(value, step["attribute"])
    except (AttributeError, KeyError, TypeError):
        return False
    return all(name in inspect.signature(value).parameters for name in row.parameters)


def _full_name(row: PrivateName) -> str:
    owner = row.owner
    module = "" if owner.kind is OwnerKind.INSTANCE else owner.module
    name = ".".join(filter(None, (module, owner.class_name, row.path)))
    return f"{name}({', '.join(row.parameters)})" if row.parameters else name
