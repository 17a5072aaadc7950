"""A worker keeps its early imports only if the script would have imported the same."""

import subprocess
import sys

import pytest

from greedw_p2p.compute.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.record import pack

WORKER = """
import os, pathlib, sys
from greedw_daemon.worker.process.early_imports import EarlyImports
sys.path.insert(0, "installed")
imports = EarlyImports()
imports.add(["datasets", "datasets.missing", "unlisted"], {{"GIVEN": b"1"}})
imports.check_pytorch(pathlib.Path())
with imports.checking():
    {script}
print(sys.modules["datasets"].given, "unlisted" in sys.modules)
"""

FORKED_CHANGE = """
    if not os.fork():
        os.environ["CACHE"] = "other"
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
"""

PRIVATE_LOGIN = """
    from greedw_daemon.worker.process.script_isolation import private_temporary_path
    from greedw_p2p.compute.interception.caches import private_hub_login
    assert os.getenv("HF_TOKEN_PATH") != sys.modules["datasets"].token
    os.environ.update(private_hub_login(os.environ, private_temporary_path()))
    assert os.environ["HF_TOKEN_PATH"] == sys.modules["datasets"].token
"""

LIBRARY = """
import os, random
given, cache, everything = os.environ["GIVEN"], os.getenv("CACHE"), list(os.environ.items())
"""


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("library", "script", "is_kept"),
    [
        ("", "os.environ.update(GIVEN='1', PATH='/', NEW='1'); sys.path.append('project')", True),
        ("", "os.environ.setdefault('CACHE', 'mine')", False),
        ("", "sys.path.insert(0, 'project')", False),
        ("os.getenv('PYTHONPATH')", "os.environ['PYTHONPATH'] = 'other'", True),
        ("", "old = dict(os.environ); os.environ.clear(); os.environ.update(old)", True),
        ("", "del os.environ['GIVEN']", False),
        ("", FORKED_CHANGE, True),
        ("token = os.getenv('HF_TOKEN_PATH')", PRIVATE_LOGIN, True),
        ("os.getenv('HF_TOKEN_PATH')", "os.environ['HF_TOKEN_PATH'] = 'mine'", False),
        ("", "os.environ.update(KINETO='1', PYTORCH_JIT='0')", True),
        ("random.random()", "pass", False),
        ("import a_missing_dependency", "pass", False),
    ],
)
def test_worker_exits_if_its_imports_do_not_suit_the_script(tmp_path, library, script, is_kept):
    assert_imports(tmp_path, library, script, is_kept)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "is_kept"),
    [("KINETO", False), ("PYTORCH_CUDA_ALLOC_CONF", False), ("GIVEN", True), ("RATE", True)],
)
def test_worker_exits_if_the_job_changes_a_variable_of_pytorch(tmp_path, name, is_kept):
    (tmp_path / LAUNCH_FILE).write_bytes(pack(LaunchSettings(variables={name: b"1"})))
    assert_imports(tmp_path, "", "pass", is_kept)


def assert_imports(tmp_path, library, script, is_kept):
    files = {
        "installed/torch.py": "import array, os, types\nos.getenv('KINETO')\nmanual_seed = id\n"
        "get_rng_state = lambda: array.array('b')\n"
        "cuda = default_generator = types.SimpleNamespace(manual_seed=id, is_initialized=bool)",
        "installed/datasets.py": LIBRARY + library,
        "installed/unlisted.py": "",
        "project/datasets.py": "",
    }
    for name, source in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    command = [sys.executable, "-c", WORKER.format(script=script)]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120)
    assert output == ("1 False\n" if is_kept else "")
