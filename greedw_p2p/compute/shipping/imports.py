"""Static analysis of a source file's imports. No code is executed."""

import ast
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_p2p.compute.program_errors import ProgramError, format_name
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.limits import SOURCE_BYTES_MAX

PARSE_ERRORS: Final = SyntaxError, ValueError, RecursionError, MemoryError
"""The errors of ``ast.parse``. The last two are those for an expression with too many levels."""


@dataclass(frozen=True, slots=True)
class ImportedModule:
    """An imported module: its leading dots (``level``), name parts, and whether it is ``*``.

    The last part of ``from a import b`` may also be a name within the module ``a``.
    """

    level: int
    parts: tuple[str, ...]
    is_star: bool = False


def read_source(path: str | Path) -> bytes:
    """Return the content of a script or a module; raises ProgramError."""
    try:
        return read_regular(path, SOURCE_BYTES_MAX)
    except OSError as error:
        name = format_name(os.path.relpath(path))
        raise ProgramError(f"{name} cannot be read: {error.strerror}") from error


def imports_of(tree: ast.Module) -> Iterator[ImportedModule]:
    """Yield a file's imports, including nested ones and dynamic imports of a literal name."""
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from (ImportedModule(0, tuple(alias.name.split("."))) for alias in names)
            case ast.ImportFrom(module=module, names=names, level=level):
                base = tuple(module.split(".")) if module else ()
                for alias in names:
                    is_star = alias.name == "*"
                    yield ImportedModule(level, base if is_star else (*base, alias.name), is_star)
            case ast.Call(
                func=ast.Name(id="import_module" | "__import__")
                | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(name)), *_],
            ) if not name.startswith("."):
                yield ImportedModule(0, tuple(name.split(".")))
            case _:
                pass


def files_of(imported: ImportedModule, file: Path, directory: Path) -> Iterator[Path]:
    """Yield the files under ``directory`` that an import in ``file`` loads, packages first.

    Directories without an ``__init__.py`` also count as packages. Installed and standard library
    modules yield nothing.
    """
    path = directory if imported.level == 0 else file.parents[imported.level - 1]
    if not path.is_relative_to(directory):
        return  # Python rejects such an import too
    if imported.level and (package := path / "__init__.py").is_file():
        yield package
    for part in imported.parts:
        path /= part
        yield from (
            found for found in (path / "__init__.py", path.with_name(f"{part}.py"))
            if found.is_file()
        )  # fmt: skip
    if imported.is_star and (package := path / "__init__.py").is_file():
        yield from _star_modules(package)


def _star_modules(package: Path) -> Iterator[Path]:
    """Yield the modules in a package's ``__all__``, which ``import *`` loads."""
    for node in ast.walk(ast.parse(read_source(package))):
        match node:
            case ast.Assign(
                targets=[ast.Name(id="__all__")], value=ast.List() | ast.Tuple() as all_
            ):
                for element in all_.elts:
                    if isinstance(element, ast.Constant) and isinstance(element.value, str):
                        module = package.with_name(f"{element.value}.py")
                        if module.is_file():
                            yield module
            case _:
                pass
