import gc
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.loading import main_file
from tests.support.forked_process import ForkedPopen

MakeProgram = Callable[..., Path]
StartCommand = Callable[..., "subprocess.Popen[str]"]
RunCommand = Callable[..., "subprocess.CompletedProcess[str]"]


def unload_program() -> None:
    """Unload the program, so that a different one with the same name can be loaded."""
    main_file.load.cache_clear()
    sys.modules.pop("train_it", None)


@pytest.fixture(autouse=True)
def _own_process() -> Iterator[None]:
    """Undo a program's changes to the process, which it has to itself in production."""
    folder, path, argv = os.getcwd(), sys.path[:], sys.argv
    # greedw collects garbage before it creates a model. Exclude the loaded libraries, for speed.
    gc.freeze()
    yield
    os.chdir(folder)
    sys.argv = argv
    main_file.load.cache_clear()
    added = tuple(place for place in sys.path if place not in path)
    for name, module in list(sys.modules.items()):
        if added and (getattr(module, "__file__", None) or "").startswith(added):
            del sys.modules[name]
    sys.path[:] = path


@pytest.fixture
def make_program(tmp_path: Path) -> MakeProgram:
    """Return a function that writes a program and its other files, given by name."""

    def make(source: str, files: dict[str, str] | None = None) -> Path:
        folder = tmp_path / "mine"
        folder.mkdir(exist_ok=True)
        for name, content in {"train_it.py": source, **(files or {})}.items():
            file = folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(content)
        return folder / "train_it.py"

    return make


@pytest.fixture
def start_greedw(fork: None) -> StartCommand:
    """Return a function that starts ``greedw`` by forking."""

    def start(*arguments: object, **options: Any) -> "subprocess.Popen[str]":
        command = [sys.executable, "-P", "-m", "greedw_cli", *map(str, arguments)]
        return ForkedPopen(command, text=True, **options)

    return start


@pytest.fixture
def run_greedw(start_greedw: StartCommand) -> RunCommand:
    """Return a function that runs ``greedw`` to completion."""

    def run(
        *arguments: object, stdin_text: str | None = None
    ) -> "subprocess.CompletedProcess[str]":
        pipe = subprocess.PIPE
        with start_greedw(*arguments, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            try:
                out, err = process.communicate(stdin_text, timeout=120)
            except BaseException:
                process.kill()
                raise
        return subprocess.CompletedProcess(process.args, process.returncode, out, err)

    return run
