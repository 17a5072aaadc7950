"""Decides whether a shell script may run only on rank 0, as the parent of its ranks.

Every rank normally runs all lines of a shell script, and its stages may depend on that. A parent's
command runs once, and may be restarted. The two agree only if one stage can use ranks, and if the
others can be repeated. Any command that this module does not know counts as such a stage.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import dropwhile, groupby, pairwise
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.command_imports import CommandImports

_REPEATABLE: Final = frozenset({
    ".", ":", "basename", "cat", "cd", "date", "dirname", "echo", "exit", "export", "hostname",
    "nproc", "nvidia-smi", "printf", "pwd", "readlink", "realpath", "set", "shift", "source", "tee",
    "true", "ulimit", "unset", "wc",
})  # fmt: skip
_PLAIN_LIBRARIES: Final = frozenset(
    {"PIL", "matplotlib", "numpy", "pandas", "scipy", "sklearn", "torch", "tqdm", "yaml"}
)
"""These never join the ranks by themselves, as ``Trainer`` does."""

_SEPARATORS: Final = ";&|()\n"
_PREFIX: Final = re.compile(r"exec|time|\w+=.*", re.DOTALL)
_COMMENT: Final = re.compile(r"(?m)(^|[ \t])#.*")
_IGNORED: Final = re.compile(r"\\\n|(?<=>)&|&(?=>)")
_SUBSTITUTION: Final = re.compile(r"\$\(([^()]*)\)|`([^`]*)`")
_RANK: Final = re.compile(r"\$\{?(LOCAL_)?RANK\b")
_DISTRIBUTED: Final = re.compile(rb"RANK|WORLD_SIZE|distributed|torchrun|subprocess|os\.system")


class ShellUse(Enum):
    """The part of shell scripts in a command."""

    WRAPPER = auto()
    """There are none, or they prepare one stage that can use ranks."""

    STAGES = auto()
    READS_RANK = auto()


def shell_use(code: CommandImports) -> ShellUse:
    """Classify a command in its working directory; raises OSError."""
    text = _COMMENT.sub("", "\n".join(_shell_sources(code)))
    if _RANK.search(text):
        return ShellUse.READS_RANK
    try:
        stages = [one for one in _simple_commands(text) if not _is_preparation(one)]
    except ValueError:  # an unbalanced quote, as in a here-document
        return ShellUse.STAGES
    return ShellUse.STAGES if len(stages) > 1 else ShellUse.WRAPPER


def _shell_sources(code: CommandImports) -> Iterator[str]:
    if os.path.basename(code.words[0]).endswith("sh"):
        yield from (word for before, word in pairwise(code.words) if before == "-c")
    for script in code.scripts:
        source = os.fsdecode(script.read_bytes())
        if script.suffix == ".sh" or re.match(r"#!.*sh\b(?!.*python)", source):
            yield source


def _simple_commands(text: str) -> Iterator[list[str]]:
    """Yield the words of each command. Keywords such as ``for`` and ``if`` count as commands."""
    text = _IGNORED.sub("", text)
    while inner := _SUBSTITUTION.search(text):
        text = f"{text[: inner.start()]}_{text[inner.end() :]}\n{inner[1] or inner[2] or ''}"
    tokens = shlex.shlex(text, posix=True, punctuation_chars=_SEPARATORS)
    tokens.whitespace = " \t\r"
    tokens.whitespace_split = True
    tokens.commenters = ""
    nonempty = [token for token in tokens if token]
    for is_command, words in groupby(nonempty, lambda w: bool(w.strip(_SEPARATORS))):
        if is_command and (command := list(dropwhile(_PREFIX.fullmatch, words))):
            yield command


def _is_preparation(words: Sequence[str]) -> bool:
    """Return whether a command ignores ranks, and a restart can repeat it."""
    if words[0] in _REPEATABLE or tuple(words[:2]) in {("mkdir", "-p"), ("conda", "activate")}:
        return True
    if "python" not in words[0].lower():
        return False
    code = CommandImports(words[1:], ())
    if not code.scripts or not code.modules <= _PLAIN_LIBRARIES:
        return False
    files = *code.scripts, *map(Path, code.files)
    return not any(_DISTRIBUTED.search(one.read_bytes()) for one in files)
