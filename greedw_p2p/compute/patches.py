"""The registry of the library attributes that greedw replaces in a process.

A patch applies at once, and lasts until it is restored::

    patches.replace(module, "warm_up", skip)  # for the life of the process
    with patches.replace(DataLoader, "_get_iterator", iterate):  # for a block
        ...
    group.enter_context(patches.replace(trainer, "log", log))  # until an ExitStack is closed

Patches can be restored in any order. Code that has imported or wrapped a replacement can still call
it afterwards, so a temporary replacement should then behave like the original. An active patch
keeps its owner alive. Only one thread at a time may patch a given attribute.
"""

import inspect
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any, Final, Self

_ABSENT: Final = object()

_active: Final[dict["AttributePatch", None]] = {}
"""An ordered set, with the oldest patch first."""

_observers: Final[list[Callable[["AttributePatch", int], None]]] = []


class MissingAttributeError(AttributeError):
    """The attribute to replace does not exist, as after a library has renamed it.

    ``obj`` is its owner.
    """


class AttributePatch:
    """One replaced attribute of a module, a class or an instance. ``replace`` creates it.

    Attributes:
        target: the attribute's full name. An instance appears as its class with parentheses.
        original: the earlier value as it was stored, so a descriptor is not bound.
        source: the name of the module that has made the patch.
        imports: the patches that ``rebind_imports`` has added. They are restored with this one.
    """

    def __init__(self, owner: object, name: str, value: object, source: str) -> None:
        self.owner: Final = owner
        self.name: Final = name
        self.target: Final = f"{_name_of(owner)}.{name}"
        self.source: Final = source
        self.imports: Final[list[AttributePatch]] = []
        self.original: Any = _stored(owner, name)
        if self.original is _ABSENT:
            raise MissingAttributeError(
                f"greedw cannot replace {self.target}, which this release of the library lacks",
                name=name,
                obj=owner,
            )
        was_own = name in _variables(owner)
        setattr(owner, name, value)
        self._hides_inherited = not was_own and name in _variables(owner)
        self.replacement: Final[Any] = _stored(owner, name)
        _active[self] = None
        self._notify(1)

    def __enter__(self) -> Self:
        """Return the patch, which applies already."""
        return self

    def __exit__(self, *_: object) -> None:
        """Restore the attribute."""
        self.restore()

    @property
    def is_outermost(self) -> bool:
        """Whether the attribute still has this patch's value."""
        return _stored(self.owner, self.name) is self.replacement

    def restore(self) -> None:
        """End the patch. A value that other code has assigned since then stays. Idempotent."""
        if self not in _active:
            return
        while self.imports:
            self.imports.pop().restore()
        later = self._next_patch()
        del _active[self]
        self._notify(-1)
        if later is not None:
            if later.original is self.replacement:
                later.original = self.original
                later._hides_inherited = self._hides_inherited  # noqa: SLF001
        elif self.is_outermost:
            if self._hides_inherited:
                delattr(self.owner, self.name)
            else:
                setattr(self.owner, self.name, self.original)

    def _notify(self, change: int) -> None:
        for observer in _observers:
            observer(self, change)

    def _next_patch(self) -> "AttributePatch | None":
        """Return the oldest of the later patches of the same attribute."""
        patches = active()
        later = patches[patches.index(self) + 1 :]
        same = (one for one in later if one.owner is self.owner and one.name == self.name)
        return next(same, None)


def replace(owner: object, name: str, value: object) -> AttributePatch:
    """Replace an attribute that the owner has or inherits.

    Raises:
        MissingAttributeError: there is no such attribute.
    """
    caller = sys._getframe(1)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    return AttributePatch(owner, name, value, str(caller.f_globals.get("__name__")))


def do_nothing(*_: object, **__: object) -> None:
    """Replace a function that must have no effect."""


def rebind_imports(*patches: AttributePatch) -> None:
    """Extend patches of functions or classes to imported names, as after ``from os import stat``.

    Built-in modules and the module that defines an original keep it, because pickle and the
    replacements find it there.
    """
    by_original = {id(one.original): one for one in patches if one.original is not one.replacement}
    for module in tuple[object, ...](sys.modules.values()):
        variables = _variables(module)
        if not issubclass(type(module), ModuleType) or "__file__" not in variables:
            continue
        for name, value in tuple(variables.items()):
            patch = by_original.get(id(value))
            if patch and getattr(value, "__module__", None) != variables.get("__name__"):
                patch.imports.append(AttributePatch(module, name, patch.replacement, patch.source))


def active() -> tuple[AttributePatch, ...]:
    """Return this process's patches that have not been restored, oldest first."""
    return tuple(_active)


def observe(observer: Callable[[AttributePatch, int], None]) -> None:
    """Call a function with each active or later patch and 1, and with -1 when the patch ends."""
    for patch in active():
        observer(patch, 1)
    _observers.append(observer)


def _name_of(owner: object) -> str:
    if isinstance(owner, ModuleType):
        return owner.__name__
    if isinstance(owner, type) or inspect.isfunction(owner):
        return f"{owner.__module__}.{owner.__qualname__}"
    return f"{type(owner).__module__}.{type(owner).__qualname__}()"


def _variables(owner: object) -> Mapping[str, object]:
    """Return an object's own attributes, without loading a lazy module."""
    if issubclass(type(owner), type):
        return vars(owner)
    try:
        variables: Mapping[str, object] = object.__getattribute__(owner, "__dict__")
    except AttributeError:
        return {}
    return variables


def _stored(owner: object, name: str) -> object:
    """Return an attribute in the form that an assignment needs to restore it."""
    for holder in owner.__mro__ if isinstance(owner, type) else (owner,):
        if name in (variables := _variables(holder)):
            return variables[name]
    return getattr(owner, name, _ABSENT)
