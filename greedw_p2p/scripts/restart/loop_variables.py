"""The variables that the body of a plain loop changes, such as its best loss, for a restart.

They are those of the function with the loop and of its module, and the attributes of the objects
among them whose classes are defined beside the script. ``script_variables.py`` finds the others.
"""

import ctypes
import os
import sys
from collections.abc import Callable, Iterable, MutableMapping
from dataclasses import astuple
from types import FrameType, SimpleNamespace
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.compute.pytorch.tensors import Module
from greedw_p2p.scripts.recipes.recipe import named_tensors
from greedw_p2p.scripts.restart.checkpoint import ChangedAttributes
from greedw_p2p.scripts.restart.histories import HISTORIES
from greedw_p2p.scripts.restart.script_variables import (
    OPAQUE,
    ScriptVariables,
    arrays_in,
    is_large,
    storage_of,
)
from greedw_p2p.scripts.restart.second_models import SecondModels
from greedw_p2p.scripts.script_code.origins import class_names


class Variables:
    """A copy of a namespace as attributes. Stored states have the name of this class."""


class LoopVariables:
    """Saves and restores what has changed since the start of the loop in ``frame``."""

    def __init__(self, frame: FrameType, model: Module, step_type: type[Any]) -> None:
        """``step_type`` is the class of the loop's own variable."""
        self._frame = frame
        self._has_locals: Final = frame.f_locals is not frame.f_globals
        """From Python 3.12 on, a module's frame gets locals once a comprehension has an item."""

        self._step_type = step_type
        self._copies = [Variables() for _ in self._namespaces()]
        named = [item for namespace in self._namespaces() for item in namespace.items()]
        self._data = {id(value): value for _, value in named if is_large(value)}
        self._refresh(model)
        directory = os.path.dirname(frame.f_code.co_filename)
        objects = {id(v): v for _, v in named if _is_helper(v, directory)}.values()
        self._others: Final = ScriptVariables(model, covered=[frame, frame.f_globals, *objects])
        self._changed = ChangedAttributes(
            [*self._copies, *objects, SimpleNamespace(model=model)], imported=self._others.imported
        )
        self._models = SecondModels([*self._copies, *objects], model)

    def state(
        self, module: Module, inputs: Callable[[], Iterable[object]] = list
    ) -> dict[str, Any]:
        """Return the changes in their stored form, like ``ScriptVariables.state``."""
        with HISTORIES.comparing_once():
            self._refresh(module)
            changed = self._changed.state()
        # Only the first step has shown that a variable outside the model belongs to that state.
        for index, namespace in enumerate(self._namespaces()):
            key = Variables.__name__, index
            for name, value in vars(self._copies[index]).items():
                is_new = value is OPAQUE and (key, name) in changed
                if is_new and self._changed.has_initial_objects(key, name, namespace[name]):
                    del changed[key, name]
        steps = [
            {name: astuple(v) for name, v in namespace.items() if type(v) is self._step_type}
            for namespace in self._namespaces()
        ]
        models = self._models.state(lambda: named_tensors(module).values())
        others = self._others.state(module, inputs)
        return {"changed": changed, "steps": steps, "models": models, "others": others}

    def restore(self, state: dict[str, Any]) -> None:
        """Load the result of ``state``; raises CheckpointError."""
        self._others.repeat_imports(state.get("others", {}))  # they may change any variable
        before = [dict(vars(copy)) for copy in self._copies]
        self._models.restore(state.get("models", {}))
        self._changed.restore(state["changed"])
        for namespace, copy, old, steps in zip(
            self._namespaces(), self._copies, before, state["steps"], strict=True
        ):
            namespace.update({n: v for n, v in vars(copy).items() if v is not old.get(n, OPAQUE)})
            namespace.update({name: self._step_type(*fields) for name, fields in steps.items()})
        if sys.version_info < (3, 13):  # f_locals is a copy
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), 0)
        if "others" in state:
            self._others.restore(state["others"])

    def _namespaces(self) -> list[MutableMapping[str, Any]]:
        frame = self._frame
        return [frame.f_globals, frame.f_locals] if self._has_locals else [frame.f_globals]

    def _refresh(self, model: Module) -> None:
        weights = set(map(storage_of, named_tensors(model).values())) - {0}
        for copy, namespace in zip(self._copies, self._namespaces(), strict=True):
            vars(copy).clear()
            for name, value in namespace.items():
                if name.startswith("__") or type(value) is self._step_type:
                    continue
                # A view of the weights, as in model.state_dict(), must keep following them.
                is_opaque = id(value) in self._data or not weights.isdisjoint(
                    map(storage_of, arrays_in(value))
                )
                setattr(copy, name, OPAQUE if is_opaque else value)


def _is_helper(value: object, directory: str) -> bool:
    """Return whether a value is a small object of the script's own, such as an early stopper."""
    kind = type(value)
    if {"LRScheduler", "ReduceLROnPlateau"} & class_names(value):  # the loop may step it
        return True
    file = str(getattr(sys.modules.get(kind.__module__), "__file__", ""))
    is_own = file.startswith(f"{directory}{os.sep}") and "-packages" not in file[len(directory) :]
    modules = (str(base.__module__) for base in kind.__mro__)
    if not is_own or any(name.startswith(("torch.", "greedw")) for name in modules):
        return False
    return bool(kind.__dictoffset__) and not is_large(attributes_of(value))
