"""Runs ``python FILE`` or ``python -c CODE`` in a process that ``fork_server`` has forked."""

import builtins
import faulthandler
import importlib
import os
import signal
import site
import sys
import tempfile
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

from tests.support.forked_process import script_words


def run_script(arguments: Sequence[str]) -> None:
    """Run Python's arguments, with the audit event that starts the hook of ``greedw run``."""
    if arguments[0] == "-X":
        faulthandler.enable()
    sys.argv[:] = script_words(arguments)
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    try:
        if sys.argv[0] == "-c":
            path, source = "<string>", sys.argv.pop(1)
            sys.path.insert(0, "")
            sys.audit("cpython.run_command", source)
        else:
            path = main.__file__ = os.path.abspath(sys.argv[0])
            main.__loader__, source = SourceFileLoader("__main__", path), Path(path).read_bytes()
            sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
            sys.audit("cpython.run_file", path)
        exec(compile(source, path, "exec"), vars(main))  # noqa: S102
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - as the interpreter does
        frames = error.__traceback__.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        if isinstance(error, KeyboardInterrupt):
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        sys.exit(1)


def repeat_start_up() -> None:
    """Replace the server's state where a new interpreter would have its own."""
    for name in list(sys.modules):  # greedw would take the test modules for the script's own
        if name.partition(".")[0] in {"tests", "sitecustomize"}:
            del sys.modules[name]
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
    tempfile.tempdir = None
    entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:] = dict.fromkeys([*map(os.path.abspath, entries), *sys.path])
    importlib.invalidate_caches()
    site.execsitecustomize()
