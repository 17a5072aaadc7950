"""The description of a command, and the lists of a project's files and of a run's results."""

import json
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from typing import Annotated, Final, Self

import msgspec

from greedw_daemon.store.project_copies import recordable_time
from greedw_p2p.cluster.ranks.records import RankOptions
from greedw_p2p.compute.shipping.ignore_rules import RESULTS_DIRECTORY as RESULTS_DIRECTORY
from greedw_p2p.compute.shipping.manifest import FileContent, hash_file
from greedw_p2p.compute.shipping.start_variables import START_VARIABLES
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import Counter, JobIdField, NodeIdField
from greedw_p2p.record import Record, unpack

COMMAND_FILE: Final = ".greedw-command"
PATHS_FILE: Final = ".greedw-paths"
"""The main files of a run's two programs."""

LISTINGS_FILE: Final = ".greedw-listings"
"""The order of each directory in a project's program, as ``startup/sitecustomize.py`` reads it."""

RECOVERED: Final = b"/.greedw-recovered"
"""The directory among a run's results for the files that a run on another device has written."""

_WRONG_PARTS: Final = b"\0", b"//", b"/./", b"/../"


class PathKind(IntEnum):
    """The things that a path can name."""

    ABSENT = 0
    FILE = 1
    DIRECTORY = 2
    LINK = 3
    OTHER = 4
    """A special file, or a path that cannot be examined."""


class PathState(Record, frozen=True, gc=False):
    """One path. ``target`` is a link's resolved path; empty if the origin has no such path."""

    path: bytes
    kind: PathKind = PathKind.ABSENT
    content: FileContent | None = None
    target: bytes = b""
    mode: Annotated[int, msgspec.Meta(ge=0, le=0o777)] = 0
    modified_ns: Annotated[int, msgspec.Meta(gt=-(2**63), le=2**63 - 1)] = 0

    @classmethod
    def read(cls, path: str, content_of: Callable[[str], FileContent] = hash_file) -> Self:
        """Describe a path without following its last link; raises OSError."""
        encoded = os.fsencode(path)
        try:
            status = os.lstat(path)
        except FileNotFoundError:
            return cls(encoded)
        attributes = status.st_mode & 0o777, recordable_time(status.st_mtime_ns)
        if stat.S_ISREG(status.st_mode):
            return cls(encoded, PathKind.FILE, content_of(path), b"", *attributes)
        if stat.S_ISDIR(status.st_mode):
            return cls(encoded, PathKind.DIRECTORY, None, b"", *attributes)
        if stat.S_ISLNK(status.st_mode):
            return cls(encoded, PathKind.LINK, None, os.path.realpath(encoded))
        return cls(encoded, PathKind.OTHER)

    @property
    def name(self) -> str:
        """The path as text."""
        return os.fsdecode(self.path)

    @property
    def link_text(self) -> str:
        """A link's target relative to the link, which is valid on both machines."""
        return os.path.relpath(os.fsdecode(self.target), os.path.dirname(self.name))

    def has_content_of(self, other: "PathState") -> bool:
        """Compare two states without their paths, times and permissions."""
        return (self.kind, self.content, self.target) == (other.kind, other.content, other.target)

    def apply_attributes(self, path: str | bytes | int) -> None:
        """Give a file or a directory this state's permissions and time; raises OSError."""
        os.utime(path, ns=(self.modified_ns, self.modified_ns))
        os.chmod(path, self._usable_mode)

    def has_attributes_of(self, status: os.stat_result) -> bool:
        """Return whether ``apply_attributes`` would change nothing. A link has none."""
        found = stat.S_IMODE(status.st_mode), status.st_mtime_ns
        return self.kind is PathKind.LINK or found == (self._usable_mode, self.modified_ns)

    @property
    def _usable_mode(self) -> int:
        return self.mode | (stat.S_IRWXU if self.kind is PathKind.DIRECTORY else stat.S_IRUSR)


class ResultHistory(Record, frozen=True):
    """The circumstances of an attempt's results.

    Attributes:
        attempt: its number; 0 in any other list.
        starts: the states of the changed paths at the starts of the run's attempts.
        inherited: the earlier runs whose results it has got, each with its attempt's number.
        inputs: its encoded ``RunInputs``.
        own_bytes: the size before the run of each result that is one of the host's own
            files; None if a translation has shifted its rows.
    """

    attempt: Counter = 0
    starts: tuple[PathState, ...] = ()
    inherited: tuple[tuple[str, Counter], ...] = ()
    inputs: bytes = b""
    own_bytes: tuple[tuple[bytes, int | None], ...] = ()


class LeftResults(Record, frozen=True):
    """The results that stay on their host for one reason. ``paths`` may have only some of them."""

    reason: str
    count: Counter = 0
    paths: tuple[bytes, ...] = ()


class PathList(Record, frozen=True):
    """Sorted paths. A list of results that ``continues`` includes those of the previous attempt.

    Attributes:
        holes: the ``Holes`` of each sparse result.
        left: the results that are not among the states.
        directory: the place of the results on their host.
        problem: the reason why results outside the project's copy are missing; may be empty.
    """

    states: tuple[PathState, ...] = ()
    continues: bool = False
    history: ResultHistory = ResultHistory()
    holes: tuple[tuple[bytes, tuple[tuple[Counter, Counter], ...]], ...] = ()
    left: tuple[LeftResults, ...] = ()
    directory: bytes = b""
    problem: str = ""

    @classmethod
    def decode(cls, packed: bytes) -> Self:
        """Decode a list from another machine; raises MalformedMessageError."""
        listed = unpack(packed, cls)
        previous = b""
        are_plain = _has_plain_paths(listed.states)
        for state in listed.states:
            has_paths = are_plain or _has_plain_paths([state])
            is_complete = (state.kind is PathKind.FILE) == (state.content is not None)
            if not (has_paths and is_complete and state.path > previous):
                raise MalformedMessageError(f"the file {state.name[:200]!r} is listed wrongly")
            previous = state.path
        if not _are_plain([state.path for state in listed.history.starts]):
            raise MalformedMessageError("the earlier state of a file is listed wrongly")
        return listed

    @classmethod
    def of(cls, states: Iterable[PathState], *, continues: bool = False) -> Self:
        """Sort states into a list."""
        return cls(tuple(sorted(states, key=lambda state: state.path)), continues)

    def by_name(self) -> dict[str, PathState]:
        """Return the states by their paths."""
        return {state.name: state for state in self.states}

    def by_path(self) -> dict[bytes, PathState]:
        """Return the states by their encoded paths."""
        return {state.path: state for state in self.states}

    def files(self) -> list[tuple[str, FileContent]]:
        """Return the regular files, in the order in which results are sent."""
        return [(state.name, state.content) for state in self.states if state.content is not None]


PROCESS_VARIABLES: Final = frozenset({*START_VARIABLES, "TERM", "NO_COLOR"})
"""The variables that a command gets from its user's shell, and that need no ``--env``."""


class SharedTraining(Record, frozen=True):
    """The options with which a host starts a command as ``greedw run`` would.

    ``machines``, ``nodes`` and ``excluded`` are as in ``Hosting``, and the other fields as in
    ``RunRecord``. ``variables`` has only those of a launcher such as torchrun.
    """

    machines: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    nodes: tuple[NodeIdField, ...] = ()
    excluded: tuple[NodeIdField, ...] = ()
    options: bytes = b"{}"
    keep_every: int = 0
    ignores_checks: bool = False
    ranks: RankOptions | None = None
    variables: tuple[bytes, ...] = ()
    extra: tuple[bytes, ...] = ()

    @property
    def needs_quorum(self) -> bool:
        """Whether the training cannot begin on its first machine alone."""
        return self.ranks is not None or bool(json.loads(self.options).get("together"))


class UnsentSamples(Record, frozen=True):
    """A sent list, one of its samples that is not sent, and the values of ``--with`` for them."""

    list: bytes
    example: bytes
    places: tuple[bytes, ...]


class WholeCommand(Record, frozen=True):
    """The parts of a command that ``LaunchSettings`` lacks.

    Attributes:
        places: the sent paths, by each spelling that the command or its source may use.
        new_paths: absolute paths in the command that the origin lacks. They are outputs, unless the
            host has them.
        terminals: whether each stream is a terminal. A single stream has both kinds of output.
        window: the terminal's rows and columns.
        words: the command, or the arguments for Python.
        task: equal for the runs of one script.
        typed: the words before greedw has removed an interpreter or ``uv run`` from them.
        options: those of ``greedw run`` that a new submission needs, and that no other field has.
        given: the resolved paths of ``--with``.
        source_paths: paths outside the project that only the source names. They may be outputs.
        home: the user's home directory.
        has_input: whether the command would have had an input, which the run does not get.
        earlier: as in ``SentRun``.
        inherits: as in ``Submission``.
        unsent: the user's hidden or outside paths that the source names, and that are not sent.
        absolute_paths: the command's unsent absolute paths at which the user may create files, each
            with the ``directory_identity`` of its nearest directory. They are not translated.
        home_identity: that of the user's home directory.
        host_paths: the absolute paths that the user leaves to the host: caches, ignored paths, and
            those at which the user cannot create files.
        temporary_paths: those of ``places`` and ``new_paths`` that are in a temporary directory and
            that only the source names, each with the ``directory_identity`` of its parent.
        named_settings: the settings in the home directory that the source names.
    """

    project: bytes
    working: bytes
    is_python: bool
    places: dict[bytes, bytes]
    new_paths: tuple[bytes, ...]
    search_path: tuple[bytes, ...]
    console_scripts: dict[bytes, bytes]
    terminals: Annotated[tuple[bool, ...], msgspec.Meta(min_length=1, max_length=2)]
    window: tuple[int, int]
    umask: int
    user: int
    is_detached: bool
    words: tuple[bytes, ...] = ()
    task: bytes = b""
    typed: tuple[bytes, ...] = ()
    options: tuple[str, ...] = ()
    training: SharedTraining | None = None
    given: tuple[bytes, ...] = ()
    unsent_samples: tuple[UnsentSamples, ...] = ()
    source_paths: tuple[bytes, ...] = ()
    home: bytes = b""
    has_input: bool = False
    earlier: tuple[JobIdField, ...] = ()
    inherits: bool = False
    unsent: tuple[bytes, ...] = ()
    absolute_paths: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    home_identity: bytes = b""
    host_paths: tuple[bytes, ...] = ()
    temporary_paths: dict[bytes, bytes] = msgspec.field(default_factory=dict[bytes, bytes])
    named_settings: tuple[bytes, ...] = ()

    @property
    def is_watched(self) -> bool:
        """Whether the origin needs the command's ``RunInputs``."""
        return bool(self.earlier or self.unsent)

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """The sent and the named paths, each with a final slash."""
        places = *self.places.values(), *self.new_paths, *self.source_paths, *self.absolute_paths
        return tuple(one + b"/" for one in places)


def _has_plain_paths(states: Sequence[PathState]) -> bool:
    targets = [state.target for state in states if state.target]
    return _are_plain([state.path for state in states] + targets)


def _are_plain(paths: Sequence[bytes]) -> bool:
    """Test absolute paths in one search, in which the slash of each ends the previous one."""
    if {path[:1] for path in paths} - {b"/"}:
        return False
    joined = b"".join(paths) + b"/"
    return not any(part in joined for part in _WRONG_PARTS)
