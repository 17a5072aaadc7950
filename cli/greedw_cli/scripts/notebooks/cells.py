"""Translates IPython's syntax in a notebook's cells to Python, and keeps each line's number.

A magic is skipped only if it displays something or installs packages. Any other is translated or
refused. Notes omit the arguments, which may be credentials.
"""

import ast
import re
import tokenize
import warnings
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NoReturn

from greedw_cli.scripts.notebooks.runtime import FIELD

_MAGIC: Final = re.compile(
    r"(?P<indent>\s*)(?P<target>\w[\w.,\[\] ]*=\s*)?(?P<name>!!?|%%?\w+)\s*(?P<rest>.*)"
)
_HELP: Final = re.compile(r"(\s*)(\?\??[\w.%*]+|[\w.%*]+\?\??)\s*")
_INSTALLATION: Final = re.compile(
    r"\s*(sudo +)?(\S+ +-m +|uv +)?(\S*/)?(pip[\d.]*|conda|mamba|micromamba|apt|apt-get|uv)"
    r"( +-\S+)* +(install|uninstall|update|upgrade|remove|add)\b"
)
_SHELL_ALIASES: Final = frozenset({
    "%cat", "%conda", "%cp", "%ls", "%mamba", "%mkdir", "%mv", "%pip", "%rm", "%rmdir", "%uv",
})  # fmt: skip
_DISPLAY_MAGICS: Final = frozenset({
    "%autoreload", "%autosave", "%clear", "%colors", "%config", "%env", "%history", "%lsmagic",
    "%matplotlib", "%pdb", "%pinfo", "%precision", "%pwd", "%tensorboard", "%time", "%watermark",
    "%who", "%whos", "%xmode", "%%HTML", "%%html", "%%javascript", "%%js", "%%latex", "%%markdown",
    "%%svg",
})  # fmt: skip
_DISPLAY_EXTENSIONS: Final = frozenset({
    "autoreload", "autotime", "jupyter_black", "lab_black", "line_profiler", "memory_profiler",
    "nb_black", "rich", "tensorboard", "watermark",
})  # fmt: skip
_REMEDIES: Final = {
    "run": "Import the code instead, as in: from helpers import *. For a separate program, use "
    "!python FILE",
    "timeit": "It repeats its code a varying number of times. Use %time, or remove it",
}

_SKIPPED: Final = "skipped, without effect on the training"
_NOT_INSTALLED: Final = "skipped, so install these packages first or list them in requirements.txt"
_REPEATED: Final = "executed on every machine that runs the cell"
_UNWRAPPED: Final = "the code runs, but is not timed or captured"


class CellTranslator:
    """Translates the cells of one notebook."""

    def __init__(self, notebook: str) -> None:
        self._notebook = notebook
        self._cell = self._line = 0
        self._treated: dict[str, list[str]] = {}
        self.future_imports: Final[list[str]] = []
        """Any cell may have these statements, but a script must start with them."""

    def notes(self) -> list[str]:
        """Return a line for each way in which magics have been treated."""
        return [
            f"{', '.join(dict.fromkeys(magics))}: {treatment}"
            for treatment, magics in self._treated.items()
        ]

    def translate(self, number: int, source: str, tags: Sequence[str]) -> str:
        """Return a cell's Python code; raises ValueError."""
        self._cell = number
        if "skip-execution" in tags:
            self._note("the tag skip-execution", "the cell is skipped")
            return ""
        lines = re.split(r"\r\n?|\n", source)
        indent = _indent_of(next(line for line in lines if line.strip()))
        lines = [line.removeprefix(indent) for line in lines]
        done: list[str] = []
        while len(done) < len(lines):
            self._line = len(done) + 1
            done += self._statement(lines[len(done) :])
        code = "\n".join(done)
        try:
            with warnings.catch_warnings(action="ignore"):  # the script's process shows them
                compile(code, "<cell>", "exec", dont_inherit=True)
        except SyntaxError as error:
            self._line = error.lineno or 1
            is_async = "outside" in error.msg and re.search("await|async", error.msg)
            remedy = "Use asyncio.run()" if is_async else "Correct or remove the cell"
            self._refuse(f"SyntaxError: {error.msg}. {remedy}")
        return code

    def _statement(self, lines: list[str]) -> list[str]:
        """Translate the first statement of some lines, to as many lines as it has."""
        first = lines[0]
        if _INSTALLATION.match(first) and not _is_python(first):  # IPython needs no % here
            first = f"{_indent_of(first)}!{first.lstrip()}"
        if found := _HELP.fullmatch(first):
            self._note("?", _SKIPPED)
            return [f"{found[1]}pass"]
        if (magic := _MAGIC.fullmatch(first)) is None:
            return self._python(lines[: _statement_length(lines)])
        name, rest = magic["name"], magic["rest"].rstrip()
        start = magic["indent"] + (magic["target"] or "")
        if name.startswith("%%"):
            return self._cell_magic(name, rest, lines[1:])
        if name == "%time" and rest:
            self._note(name, _UNWRAPPED)
            return self._statement([start + rest, *lines[1:]])
        count = 1
        while rest.endswith("\\") and count < len(lines):
            rest = f"{rest[:-1]} {lines[count].strip()}"
            count += 1
        expression = self._line_magic(name, rest, is_assigned=bool(magic["target"]))
        return [start + expression] + [""] * (count - 1)

    def _python(self, statement: list[str]) -> list[str]:
        if not statement[0].startswith("from __future__ "):
            return statement
        self.future_imports.extend(statement)
        return [""] * len(statement)

    def _line_magic(self, name: str, rest: str, *, is_assigned: bool) -> str:
        if name in _SHELL_ALIASES or name.startswith("!"):
            command = f"{name.lstrip('!%')} {rest}".strip()
            label = name[0] + re.split(r"[\s=]", command)[0]
            function = "shell_output" if is_assigned else "shell"
            return self._shell(label, command, f"_notebook.{function}({_expanded(command)})")
        if is_assigned:
            self._refuse(f"greedw cannot assign the result of {name}. Replace it with Python code")
        if name in {"%env", "%set_env"} and re.search(r"[=\s]", rest):
            self._note(name, _REPEATED)
            return f"_notebook.set_variable({_expanded(rest)})"
        if name == "%cd" and not (path := rest.removeprefix("-q ")).startswith("-"):
            self._note(name, _REPEATED)
            return f"_notebook.change_directory({_expanded(path)})"
        is_extension = name in {"%load_ext", "%reload_ext"}
        extension = rest.partition("#")[0].strip() if is_extension else ""
        if name not in _DISPLAY_MAGICS and extension not in _DISPLAY_EXTENSIONS:
            self._refuse_magic(f"{name} {extension}".strip())
        self._note(name, _SKIPPED)
        return "pass"

    def _cell_magic(self, name: str, rest: str, body: list[str]) -> list[str]:
        if name in {"%%time", "%%capture"}:
            self._note(name, _UNWRAPPED)
            return [""]
        text = "\n".join(body).removesuffix("\n") + "\n"
        if name in {"%%writefile", "%%file"} and rest:
            self._note(name, _REPEATED)
            code = f"_notebook.write_file({_expanded(rest)}, {text!r})"
        elif name in {"%%bash", "%%sh"} and not rest:
            code = self._shell(name, text, f"_notebook.shell({text!r}, check=True)")
        elif name in _DISPLAY_MAGICS or (name == "%%script" and rest.startswith(("false", "true"))):
            self._note(name, _SKIPPED)
            code = ""
        else:
            self._refuse_magic(name)
        return [code] + [""] * len(body)

    def _shell(self, label: str, text: str, call: str) -> str:
        """Return a shell command's call, unless it would change the members' own packages."""
        commands = _shell_commands(text)
        installations = list(filter(_INSTALLATION.match, commands))
        if not installations:
            self._note(label, _REPEATED)
            return call
        if installations != commands:
            self._refuse(
                "greedw skips installations, but this one is combined with other commands. Move "
                "it to a separate cell"
            )
        self._note(label, _NOT_INSTALLED)
        return "[]"

    def _note(self, magic: str, treatment: str) -> None:
        self._treated.setdefault(treatment, []).append(f"{magic} (cell {self._cell})")

    def _refuse_magic(self, name: str) -> NoReturn:
        remedy = _REMEDIES.get(name.lstrip("%"), "Replace it with Python code, or remove it")
        self._refuse(f"greedw cannot run {name} in a notebook. {remedy}")

    def _refuse(self, problem: str) -> NoReturn:
        raise ValueError(f"{self._notebook}, cell {self._cell}, line {self._line}: {problem}")


def _indent_of(line: str) -> str:
    return line.removesuffix(line.lstrip())


def _statement_length(lines: Sequence[str]) -> int:
    """Return the number of lines in the first logical line, within which % and ! are Python's."""
    if not lines[0].partition("#")[0].strip():
        return 1
    stream = (f"{line}\n" for line in lines)
    with suppress(tokenize.TokenError, SyntaxError):  # compiling the cell reports it
        for token in tokenize.generate_tokens(lambda: next(stream, "")):
            if token.type == tokenize.NEWLINE:
                return token.start[0]
    return len(lines)


def _shell_commands(text: str) -> list[str]:
    """Split a shell script into its pipelines, without comments and quoted text."""
    plain = re.sub(r"""(?m)"[^"]*"|'[^']*'|\\\n|(^|\s)#.*""", " ", text)
    return [command for command in re.split(r"&&|\|\||[;\n]", plain) if command.strip()]


def _expanded(text: str) -> str:
    """Return an expression for a magic's argument, with ``$name`` and ``{expression}`` replaced."""
    values: list[str] = []
    for field in FIELD.finditer(text):
        literal = "f'''{" + (field["name"] or field["expression"] or "") + "}'''"
        if _is_python(literal):
            values.append(f"{field[0]!r}: lambda: {literal}")
    if not FIELD.search(text):
        return repr(text)
    return f"_notebook.expand({text!r}, {{{', '.join(values)}}})"


def _is_python(text: str) -> bool:
    try:
        ast.parse(text.strip())
    except SyntaxError:
        return False
    return True
