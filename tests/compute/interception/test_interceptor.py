"""The interceptor wraps each function once, and passes its calls through the policies in order."""

import builtins
import importlib
import inspect
import io
import itertools
import os
import pickle
import pkgutil
import posix
import signal
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.util import spec_from_file_location
from pathlib import Path

import pytest

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.commands import rewrite_command
from greedw_p2p.compute.interception.functions import ALL_FUNCTIONS, TABLE
from greedw_p2p.compute.interception.policy import FilePolicy, PolicyStage, Use
from greedw_p2p.compute.interception.watcher import PathWatcher

AVAILABLE = [one for one in TABLE if one.name != "os.statx" or hasattr(os, "statx")]
STANDARD = [one.name for one in AVAILABLE if one.module in {"os", "io", "subprocess", "sqlite3"}]


class Renaming(FilePolicy):
    """Replaces the relative path ``old`` by ``new``, and records its calls for relative paths."""

    functions = ALL_FUNCTIONS

    def __init__(self, stage=PolicyStage.OVERLAY, old="old", new="new"):
        self.stage, self.old, self.new, self.seen = stage, old, new, []

    def locate(self, argument):
        if argument.use is Use.NAME or os.path.isabs(argument.path):
            return argument.path
        self.seen.append((argument.path, argument.use))
        return self.new if argument.path == self.old else argument.path

    def locate_operand(self, operand):
        if operand.is_fragment:
            return None
        self.seen.append((operand.word, operand.use))
        return self.new if operand.word == self.old else None

    def find_spec(self, name, path):
        return spec_from_file_location(name, f"{self.new}.py") if name == self.old else None


@pytest.fixture(autouse=True)
def _own_policies(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    earlier = interceptor.policies()
    for policy in earlier:
        interceptor.remove(policy)
    yield
    for policy in interceptor.policies():
        interceptor.remove(policy)
    for policy in earlier:
        interceptor.add(policy)


def added(policy):
    interceptor.add(policy)
    return policy


def functions():
    return {name: pkgutil.resolve_name(name) for name in (*STANDARD, "builtins.open")}


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_policies_apply_in_the_order_of_their_stages(order):
    Path("d").write_text("found")
    stages = PolicyStage.RELOCATION, PolicyStage.OVERLAY, PolicyStage.MIRROR
    for number in order:
        interceptor.add(Renaming(stages[number], *"abcd"[number : number + 2]))

    assert Path("a").read_text() == "found"
    assert subprocess.check_output(["cat", "a"]) == b"found"


@pytest.mark.skipif(sys.version_info < (3, 14), reason="these are new in Python 3.14")
def test_new_functions_of_pathlib_and_zstd_pass_through_the_policies():
    zstd = pytest.importorskip("compression.zstd", reason="Python is built without zstd")
    added(Renaming())

    with zstd.open("old", "wb") as file:
        file.write(b"content")
    assert Path("old").info.is_file()
    Path("old").copy("copy", preserve_metadata=True)
    Path("old").move("moved")

    assert sorted(os.listdir()) == ["copy", "moved"]
    assert zstd.decompress(Path("copy").read_bytes()) == b"content"


def test_each_function_is_wrapped_once_for_all_policies():
    originals, finders = functions(), len(sys.meta_path)
    policies = [added(Renaming(stage)) for stage in PolicyStage]
    interceptor.add(policies[0])

    assert {name: one.__wrapped__ for name, one in functions().items()} == originals
    assert builtins.open is io.open
    own = [one for one in sys.meta_path if one.__module__ == interceptor.__name__]
    assert len(own) == 1 <= len(sys.meta_path) - finders
    os.path.exists("file")
    assert [policy.seen for policy in policies] == [[("file", Use.TEST)]] * len(PolicyStage)


@pytest.mark.parametrize("is_watcher_first", [True, False])
def test_removal_restores_the_functions_that_no_policy_needs(is_watcher_first):
    originals = functions()
    watcher, policy = PathWatcher(lambda _: None), Renaming()
    for one in (watcher, policy) if is_watcher_first else (policy, watcher):
        interceptor.add(one)

    interceptor.remove(policy)
    wrapped = {name for name, one in functions().items() if one is not originals[name]}
    interceptor.remove(watcher)

    assert wrapped == {"os.stat", "os.readlink"}
    assert functions() == originals
    assert interceptor.__name__ not in [one.__module__ for one in sys.meta_path]


def test_wrapper_outlives_its_removal_and_follows_later_policies():
    Path("new").touch()
    policy = added(Renaming())
    held = os.stat
    assert pickle.loads(pickle.dumps(held)) is held  # noqa: S301
    assert held in os.supports_dir_fd
    interceptor.remove(policy)

    with pytest.raises(FileNotFoundError):
        held("old")
    assert pickle.loads(pickle.dumps(held)) is posix.stat  # noqa: S301
    interceptor.add(policy)
    assert held("old") == posix.stat("new")


def test_removal_keeps_a_wrapper_of_other_code():
    policy = added(Renaming())
    own = os.stat
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", other := lambda *args, **options: own(*args, **options))  # noqa: PLW0108
        interceptor.remove(policy)
        interceptor.add(policy)
        os.path.exists("file")
        assert os.stat is other
    assert policy.seen == [("file", Use.TEST)]


def test_results_and_errors_name_the_given_path():
    os.mkdir("new")
    Path("new/file").touch()
    added(Renaming())
    added(Renaming(old="alias", new="new/file"))
    added(Renaming(old="gone", new="missing"))

    assert [(one.path, one.is_file()) for one in os.scandir("old")] == [("old/file", True)]
    assert os.listdir(path=b"old") == [b"file"]
    with open("alias") as file:
        assert file.name == "alias"
    with pytest.raises(FileNotFoundError) as raised:
        os.rename(src="gone", dst="alias")
    assert (raised.value.filename, raised.value.filename2) == ("gone", "alias")


def test_native_library_and_import_get_the_located_path():
    Path("new.py").write_text("VALUE = 1")
    policy = added(Renaming())

    sqlite3.connect(":memory:").close()
    sqlite3.connect(database=Path("old")).close()

    assert policy.seen == [("old", Use.UPDATE), ("old-wal", Use.TEST)]
    assert posix.access("new", os.F_OK)
    assert importlib.import_module("old").VALUE == 1
    del sys.modules["old"]


def test_policy_can_call_through_the_later_policies_only():
    class Checking(Renaming):
        def locate(self, argument):
            exists = interceptor.call_after(self.stage, posix.access, argument.path, os.F_OK)
            return argument.path if exists else super().locate(argument)

    Path("new").write_text("later")
    Path("fallback").write_text("fallback")
    added(Checking(PolicyStage.RELOCATION, "old", "fallback"))
    assert Path("old").read_text() == "fallback"
    added(Renaming())
    assert Path("old").read_text() == "later"


def test_signal_handler_is_intercepted_during_a_policys_call():
    class Interrupted(Renaming):
        def locate(self, argument):
            if argument.path == "outer":
                signal.raise_signal(signal.SIGUSR1)
            return super().locate(argument)

    added(Interrupted())
    previous = signal.signal(signal.SIGUSR1, lambda *_: Path("old").touch())
    try:
        os.mkdir("outer")
    finally:
        signal.signal(signal.SIGUSR1, previous)

    assert sorted(posix.listdir()) == ["new", "outer"]


def test_threads_are_inside_a_policy_at_once_while_another_is_added_and_removed():
    count = 4
    inside = threading.Barrier(count + 1, timeout=60)

    class Waiting(Renaming):
        def locate(self, argument):
            if argument.use is not Use.REPLACE:
                return argument.path
            inside.wait()
            inside.wait()
            return f"{argument.path}.located"

    added(Waiting())
    watcher = added(PathWatcher(lambda _: None))
    with ThreadPoolExecutor(count) as pool:
        writes = [pool.submit(Path(str(n)).write_text, str(n)) for n in range(count)]
        inside.wait()
        interceptor.remove(watcher)
        added(Renaming(PolicyStage.RELOCATION))
        inside.wait()

    assert [write.result() for write in writes] == [1] * count
    found = {name: Path(name).read_text() for name in posix.listdir()}
    assert found == {f"{n}.located": str(n) for n in range(count)}


def test_watcher_sees_files_that_bypass_the_wrappers_until_its_removal():
    seen = []
    watcher = added(PathWatcher(lambda argument: seen.append((argument.path, argument.use))))
    io.FileIO("a", "w").close()
    posix.listdir()
    os.stat("a")
    interceptor.remove(watcher)
    io.FileIO("a").close()

    assert seen == [("a", Use.UPDATE), (".", Use.LIST), ("a", Use.TEST)]


@pytest.mark.parametrize(
    ("line", "uses", "rewritten"),
    [
        ("cat <a >old 2>&1", [("a", Use.READ), ("old", Use.REPLACE)], "cat <a >'n w' 2>&1"),
        ("cp -r 'old' a", [("old", Use.READ), ("a", Use.UPDATE)], "cp -r 'n w' a"),
        ("rm a; mkdir b", [("a", Use.REMOVE), ("b", Use.MAKE_DIRECTORY)], None),
        ("mv old a", [("old", Use.MOVE)], "true old a"),
        ("cd a && cat old", [("a", Use.READ)], None),
        ("cat $NO_SUCH_VARIABLE/old", [], None),
    ],
)
def test_operands_of_a_command_get_their_uses(line, uses, rewritten):
    policy = Renaming(new="n w")

    assert rewrite_command(policy, line, "", is_shell=True) == (rewritten or line)
    assert policy.seen == uses


@pytest.mark.parametrize(
    "function", [one for one in AVAILABLE if one.is_builtin], ids=lambda f: f.name
)
def test_table_has_the_parameters_of_pythons_functions(function):
    original = inspect.unwrap(pkgutil.resolve_name(function.name))
    names = original.__text_signature__.strip("()").replace("$module, /, ", "").split(", ")
    for parameter in function.paths:
        assert names[parameter.position].partition("=")[0] == parameter.keyword
