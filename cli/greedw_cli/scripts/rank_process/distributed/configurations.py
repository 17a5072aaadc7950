"""Finds the uses of a number of devices in a script's YAML files and command line.

Hydra and OmegaConf refer to a key with ``${trainer.devices}``, and YAML itself has anchors. Keys
are matched by their last part. A configured class may do anything with its arguments, so a copy
counts as a use, unless it only reaches the framework, a logger or a name.
"""

import linecache
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

_REFERENCE: Final = re.compile(r"\$\{\s*(?:oc\.(?:select|env):\s*)?([\w.]+)\s*[,}]")
_COMPUTED: Final = re.compile(r"\$\{[^}]*\}|.*\$\{[\w.]+:[^}]*\$\{.*", re.DOTALL)
"""Matches a plain reference, and a reference among the arguments of a resolver."""

_WITHOUT_EFFECT: Final = re.compile(
    r"(.*\.)?((hydra|loggers?|wandb)\..*|tags|(\w+_)?(name|dir)|num_workers)"
)
_OF_FRAMEWORK: Final = re.compile(r"(.*(trainer|fabric).*\.)?(devices|num_nodes)")

_GROUPS: Final = ("data", "datamodule", "hydra", "logger", "model", "optimizer", "trainer")
"""Hydra puts the keys of a file below the name of its directory. These are the usual names."""

_OPENED: Final[dict[str, None]] = {}


class _Entry(NamedTuple):
    """A value whose text has references. ``sources`` are the names of their keys."""

    key: str
    sources: frozenset[str]
    place: str

    @property
    def name(self) -> str:
        return self.key.rpartition(".")[2]


def record_configurations() -> None:
    """Record the YAML files that this process reads. A project has many that a run does not use."""

    def record(event: str, arguments: tuple[Any, ...]) -> None:
        is_read = event == "open" and arguments[1] == "r"
        if is_read and (path := str(arguments[0])).endswith((".yaml", ".yml")):
            with suppress(OSError):  # the working directory has been removed
                _OPENED[os.path.abspath(path)] = None

    sys.addaudithook(record)


class Configuration:
    """The references in YAML texts, which are given by path, and in ``KEY=VALUE`` arguments."""

    def __init__(self, texts: Mapping[str, str], arguments: Sequence[str] = ()) -> None:
        self._entries = [one for path, text in texts.items() for one in _file_entries(path, text)]
        for word in arguments:
            key, _, value = word.lstrip("+-").partition("=")
            self._entries = [one for one in self._entries if one.key != key]
            self._entries.append(_Entry(key, _references(value), f"the argument {word}"))

    @staticmethod
    def of_process() -> "Configuration":
        """Return the configuration that this process has read."""
        texts = {path: "".join(linecache.getlines(path)) for path in tuple(_OPENED)}
        return Configuration(texts, sys.argv[1:])

    def sources(self, names: Iterable[str]) -> set[str]:
        """Return some names, and those of the keys from which they get their values."""
        found = set[str]()
        new = set(names)
        while new:
            found |= new
            new = {name for one in self._entries if one.name in new for name in one.sources} - found
        return found

    def other_use(self, names: set[str]) -> str:
        """Return the place of another key that depends on one of the ``sources``, if any."""
        for entry in self._entries:
            is_option = entry.name in {"devices", "num_nodes"}
            is_copy = _OF_FRAMEWORK.fullmatch(entry.key) if is_option else entry.name in names
            if entry.sources & names and not (is_copy or _WITHOUT_EFFECT.fullmatch(entry.key)):
                return entry.place
        return ""


def _references(value: str) -> frozenset[str]:
    keys: list[str] = _REFERENCE.findall(value) if _COMPUTED.fullmatch(value) else []
    return frozenset(key.rpartition(".")[2] for key in keys)


def _file_entries(path: str, text: str) -> Iterator[_Entry]:
    from yaml import SafeLoader, YAMLError  # noqa: PLC0415 - most processes do not need it

    names: dict[int, str] = {}
    directory = os.path.basename(os.path.dirname(path))
    group = directory if directory in _GROUPS and "@package" not in text else ""

    def visit(node: Any, key: str, line: int) -> Iterator[_Entry]:  # noqa: ANN401
        place = f"{path}:{line}"
        if id(node) in names:  # an alias has the node of its anchor
            yield _Entry(key, frozenset([names[id(node)]]), place)
            return
        names[id(node)] = key.rpartition(".")[2]
        if node.id == "mapping":
            for name, value in node.value:
                yield from visit(value, f"{key}.{name.value}".lstrip("."), name.start_mark.line + 1)
        elif node.id == "sequence":
            for item in node.value:
                yield from visit(item, key, line)
        elif sources := _references(node.value):
            yield _Entry(key, sources, place)

    with suppress(YAMLError):  # the script reports an invalid file, or treats it as a template
        loader: Any = SafeLoader(text)
        if (document := loader.get_single_node()) is not None:
            yield from visit(document, group, 1)
