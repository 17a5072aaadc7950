"""Finds out from a command's source whether it needs more than one GPU of its machine.

CUDA reads the visible GPUs once, long before it is known whether greedw can distribute the script.
A wrong "yes" only costs speed: the script then sees its GPUs as under python.
"""

import ast
import os
import re
from contextlib import chdir, suppress
from pathlib import Path
from typing import Final

from greedw_cli.scripts.rank_start.source_tree import SourceTree, last_name
from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.shipping.command_imports import CommandImports
from greedw_p2p.data.input_files import read_regular
from greedw_p2p.limits import SOURCE_BYTES_MAX

_FURTHER_GPU: Final = re.compile(r"(\S+=)?cuda:[1-9]\d*")
_DEVICE_CALLS: Final = frozenset({"cuda", "device", "set_device", "to"})
_DEVICE_OPTIONS: Final = frozenset({"device", "device_ids", "device_map", "devices"})
_ADAPTIVE_USE: Final = re.compile(
    r"\b(DataParallel|data_parallel|device_count|device_map|dispatch_model|set_device)\b"
    r"|cuda:(?!0)|\.cuda\((?!\)|non_blocking)"
)
"""Such code works with any number of GPUs, so a script that can be distributed gets one."""

_TRAINING_CALL: Final = re.compile(
    r"(?m)^\s*(from|import) .*\b(greedw|(pytorch_)?lightning|trl)\b"
    r"|TrainingArguments|transformers\b.*Trainer"
)


def use_of_several_gpus(record: RunRecord) -> str:
    """Return the argument or the file that needs a further GPU; empty if there is none."""
    command = UserCommand.of(record)
    entries = os.fsdecode(record.search_paths.get(b"PYTHONPATH", b"")).split(os.pathsep)
    with chdir(record.directory):
        search_path = [Path(one).absolute() for one in entries if one]
        code = CommandImports(command.python_arguments or command.words, search_path)
    if word := next(filter(_FURTHER_GPU.fullmatch, code.words), ""):
        return word
    sources: dict[Path, str] = {}
    for path in (*code.scripts, *map(Path, code.files)):
        with suppress(OSError):
            sources[path] = read_regular(path, SOURCE_BYTES_MAX).decode("utf-8-sig", "replace")
    may_be_distributed = any(map(_TRAINING_CALL.search, sources.values()))
    for path, source in sources.items():
        if not may_be_distributed and _ADAPTIVE_USE.search(source):
            return path.name
        if any(map(_names_further_gpu, SourceTree(str(path), source).parents)):
            return path.name
    return ""


def _names_further_gpu(node: ast.AST) -> bool:
    match node:
        case ast.Constant(value=str(text)):
            return bool(_FURTHER_GPU.fullmatch(text))
        case ast.keyword(arg="devices", value=ast.Constant(value=int(count))):
            return count > 1
        case ast.keyword(arg=name, value=value) if name in _DEVICE_OPTIONS:
            return _has_further_index(value)
        case ast.Call(func=function, args=arguments) if last_name(function) in _DEVICE_CALLS:
            return any(map(_has_further_index, arguments))
        case _:
            return False


def _has_further_index(node: ast.expr) -> bool:
    match node:
        case ast.Constant(value=index):
            return type(index) is int and index > 0
        case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Dict(values=items):
            return any(map(_has_further_index, items))
        case _:
            return False
