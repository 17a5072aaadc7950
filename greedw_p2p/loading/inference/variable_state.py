"""Decides whether one function of a program can leave a value for another one."""

import ast
import inspect
from pathlib import PurePath
from types import FunctionType, ModuleType, NoneType
from typing import Final

from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.type_guards import is_list_or_tuple

_CONSTANTS: Final = bool, bytes, float, int, str, NoneType, PurePath, ModuleType
_METHODS: Final = classmethod, property, staticmethod


def has_variable_state(program: Program) -> bool:
    """Return whether a program's globals or classes can change. Any unknown object can."""
    variables = list(program.variables())
    if not all(_is_constant(program, value) for _, _, value in variables):
        return True
    modules = {owner for owner, _, _ in variables if isinstance(owner, ModuleType)}
    return any(map(_assigns_variables, modules))


def _is_constant(program: Program, value: object) -> bool:
    if isinstance(value, type) and program.is_own(value):
        public = (one for name, one in vars(value).items() if not name.startswith("_"))
        return all(isinstance(one, _METHODS) or _is_constant(program, one) for one in public)
    if isinstance(value, FunctionType):
        return not program.is_own(value) or _is_constant(program, value.__defaults__)
    if is_list_or_tuple(value):
        return isinstance(value, tuple) and all(_is_constant(program, one) for one in value)
    return isinstance(value, (type, *_CONSTANTS)) or inspect.isbuiltin(value)


def _assigns_variables(module: ModuleType) -> bool:
    """Return whether a module's code may assign a global, or an attribute of a global."""
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        match node:
            case ast.Global() | ast.Nonlocal():
                return True
            case ast.Attribute(value=ast.Name(id=name), ctx=ast.Store()) if name in vars(module):
                return True
            case _:
                pass
    return False
