"""The interface between the interceptor and its policies."""

from collections.abc import Callable, Sequence
from enum import IntEnum, auto
from importlib.machinery import ModuleSpec
from typing import Any, ClassVar, NamedTuple


class PolicyStage(IntEnum):
    """The order of policies. Each gets the paths that the previous one has returned."""

    RECORDING = auto()
    """Observes paths: ``watcher``."""

    SUBMITTED = auto()
    """Gives a restarted script its submitted files: ``greedw_cli.scripts.submitted_files``."""

    RELOCATION = auto()
    """Maps a project's paths to a member's copy: ``greedw_p2p.compute.shipping.relocation``."""

    OVERLAY = auto()
    """Makes writes private: ``overlay_policy``."""

    MIRROR = auto()
    """Shares files among ranks: ``greedw_cli.scripts.rank_process.files.mirror_policy``."""


class Use(IntEnum):
    """An operation of a process on a path."""

    NAME = 0
    """Stores the path without accessing it, as a link's target or a file object's name."""

    TEST = 1
    LIST = 2
    READ = 3
    READ_ALL = 4
    """Reads a file, or any file below a directory."""

    IMPORT = 5
    """Reads a file if it exists."""

    REMOVE = 6
    MOVE = 7
    """Changes an entry's name or attributes."""

    UPDATE = 8
    """This use and the following ones can create the path."""

    APPEND = 9
    REPLACE = 10
    CREATE = 11
    """Creates a file, and fails if it exists."""

    MAKE_DIRECTORY = 12
    MAKE_TEMPORARY = 13


class PathArgument(NamedTuple):
    """A path in a call of a file function.

    Attributes:
        function: the function's name in the table, such as ``os.stat``.
        flags: as for ``os.open``, if the function opens the path.
        follows: whether the function follows a symbolic link in the last component.
        dir_fd: the base of a relative path. A listing of a descriptor has the path ``.``.
    """

    path: str
    use: Use
    function: str
    flags: int | None = None
    follows: bool = True
    dir_fd: int | None = None

    def at(self, path: str) -> "PathArgument":
        """Return the same argument with another path."""
        return self if path == self.path else self._replace(path=path)


class Operand(NamedTuple):
    """A possible path in the command of another program. ``word`` is relative to ``directory``.

    Attributes:
        is_fragment: whether the word is any path-like part of the command's text. Otherwise it is a
            whole operand of a simple command.
        is_pattern: whether a shell expands wildcards in the word.
        target: for ``mv``, the absolute destination.
    """

    word: str
    use: Use
    directory: str
    is_fragment: bool = False
    is_pattern: bool = False
    target: str = ""


class FilePolicy:
    """Observes or redirects a process's file operations. The default methods change nothing.

    Threads, signal handlers and finalizers can call a method at any time, also during another call.
    The interceptor therefore intercepts a policy's own file operations too. To avoid recursion, a
    policy calls ``posix`` or ``interceptor.call_after``.
    """

    stage: ClassVar[PolicyStage]
    functions: frozenset[str]
    """The names of the table's functions that the policy needs, and ``IMPORT`` for imports."""

    def applies_to(self, function: str) -> bool:
        """Return whether the policy must get a call of a function now."""
        return function in self.functions

    def locate(self, argument: PathArgument) -> str:
        """Return the path that a function must use instead of an argument's; may raise OSError."""
        return argument.path

    def protects(self, path: str) -> bool:
        """Return whether code without an interceptor must not write to a path."""
        del path
        return False

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:  # noqa: ANN401
        """Return a call's result. ``proceed`` passes paths to the later policies and the function.

        A policy overrides this for operations that need more than another path. It can answer a
        listing with a list of objects like ``os.DirEntry``.
        """
        return proceed(*[argument.at(self.locate(argument)) for argument in arguments])

    def locate_operand(self, operand: Operand) -> str | None:
        """Return the path that another program must use instead of a word, if there is one.

        For ``mv``, a result means that the policy has moved the entry itself.
        """
        del operand
        return None

    def find_spec(self, name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Return a module's spec, or None for the normal search. Imports bypass ``os``."""
        del name, path
        return None
