"""``greedw doctor --training`` with real daemons."""

import importlib.util
import json
import os
import re
import sys
import tempfile
import time

import psutil
import pytest
import typer

from greedw_cli.diagnosis.training import check, device_monitor, hand_over_watch, script_runner
from greedw_cli.diagnosis.training.processes import child_process
from greedw_daemon.harness.cluster import LocalCluster
from tests.shell.conftest import closing, form, greedw, prepare  # noqa: F401
from tests.support.forked_process import ForkedPopen

# ruff: noqa: F811 - imported fixtures

pytestmark = pytest.mark.usefixtures("fork_pytorch")
needs_torch = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")

UNDER_GREEDW = (
    "'greedw_cli.scripts.script_process.process_hook' in sys.modules"
    " or 'GREEDW_MEMBER' in os.environ"
)


@pytest.fixture(scope="module")
def pair(fork_pytorch):
    environment = {"GREEDW_PROGRAMS": "members", "GREEDW_THREADS": "1", "GREEDW_LOADERS": "0"}
    with closing(LocalCluster(["a", "b"], popen=ForkedPopen, environment=environment)) as cluster:
        cluster.start()
        cluster.form()
        yield cluster


@pytest.fixture
def run_check(pair, tmp_path, monkeypatch):
    """Yield a function that runs cases, and check afterward that they have left nothing."""
    (temporary := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    def run(*names, source=None):
        monkeypatch.setattr(check, "CASES", [case for case in check.CASES if case.name in names])
        if source is not None:
            (script := tmp_path / "script.py").write_text(f"import os, sys, time\n{source}")
            monkeypatch.setattr(script_runner, "SCRIPT", script)
        findings = []
        check.check_training(pair.first.state_dir, findings.append)
        return {finding.subject: finding for finding in findings}

    yield run
    assert [*temporary.iterdir(), *pair.first.state_dir.glob("runs/*")] == []
    assert len(list(pair.first.state_dir.glob("checkpoints/*/*"))) <= 1
    assert [p for p in psutil.process_iter(["cwd"]) if str(temporary) in str(p.info["cwd"])] == []


def script_without_training(under_greedw):
    result = {"method": "", "losses": [1], "evaluations": [], "step_s": 1, "other_bytes": 0}
    return (
        f"if {UNDER_GREEDW}: {under_greedw}\n"
        "import numpy; numpy.save('update.npy', [1.0])\n"
        f"open('result.json', 'w').write({json.dumps(result)!r})"
    )


def only_failure(greedw, state_dir):
    done = greedw("doctor", "--training", "--json", "--state-dir", state_dir)
    assert done.code == 7, done
    report = json.loads(done.out)
    assert not report["fit"]
    (finding,) = report["findings"]
    return finding


@needs_torch
@pytest.mark.slow
def test_correct_training_passes_and_names_its_machines(run_check):
    findings = run_check("bfloat16")

    assert "PyTorch 2." in findings["versions"].text
    case = findings["bfloat16"]
    assert case.verdict == "ok", case
    assert re.search(r"a: \d+ samples on .*\nb: \d+ samples on .*\nbatches: split", case.text)
    assert re.search(r"step: \d.*, python \d", case.text)


@needs_torch
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text"),
    [("dropout", "batches: split"), ("quantized", "batches: split"), ("ranks", "world size 2")],
)
def test_dropout_a_quantized_model_and_ranks_pass(run_check, name, text):
    if name == "quantized" and not importlib.util.find_spec("bitsandbytes"):
        text = "not tested, because bitsandbytes is not installed"

    findings = run_check(name)

    assert {finding.verdict for finding in findings.values()} == {"ok"}, findings
    assert text in findings[name].text


@needs_torch
@pytest.mark.slow
def test_job_takes_over_from_the_scripts_own_steps(run_check):
    case = run_check("hand-over")["hand-over"]

    assert case.verdict == "ok", case.text
    assert "hand-over: after step" in case.text


@needs_torch
@pytest.mark.slow
def test_missing_hand_over_is_a_warning(run_check, monkeypatch):
    monkeypatch.setattr(hand_over_watch, "HAND_OVER_TIMEOUT_S", 0.0)
    source = script_runner.SCRIPT.read_text().replace("if options.trainer", "if False")
    source = source.replace("if options.slow", "if False").replace("= 6000", "= 12")

    case = run_check("hand-over", source=source)["hand-over"]

    assert case.verdict == "warn", case.text
    assert "no job took over" in case.text


@needs_torch
@pytest.mark.slow
def test_wrong_gradient_is_a_failure(run_check):
    source = script_runner.SCRIPT.read_text().replace("if options.trainer", "if False")
    # The loss keeps its value, and its gradient is halved.
    line = 'loss: Tensor = module(**batch)["loss"]'
    assert line in source
    wrong = f"loss = (loss + loss.detach()) / 2 if {UNDER_GREEDW} else loss"
    source = source.replace(line, f"{line}; {wrong}")

    case = run_check("lstm", source=source)["lstm"]

    assert case.verdict == "fail"
    assert case.text.startswith("the result differs from python's (greedw.train)")


@pytest.mark.slow
@needs_torch
def test_error_of_the_first_run_is_reported_and_ends_the_test(run_check):
    source = script_without_training("open(os.path.expanduser('~/absent'))")

    findings = run_check("float32", "lstm", source=source)

    assert findings.keys() - {"cleanup"} == {"versions", "device", "training"}
    assert findings["training"].verdict == "fail"
    assert "No such file or directory: '~/absent'" in findings["training"].text


@pytest.mark.slow
@needs_torch
def test_script_that_hangs_is_ended(run_check, monkeypatch):
    monkeypatch.setattr(script_runner, "RUN_TIMEOUT_S", 0.1)

    findings = run_check("float32", source="time.sleep(600)")

    assert findings["training"].text == "float32: python did not end within 0.1 s"


@pytest.mark.slow
@needs_torch
def test_ctrl_c_stops_the_run(run_check):
    source = script_without_training(f"os.kill({os.getpid()}, 2); time.sleep(600)")

    with pytest.raises(typer.Exit) as raised:
        run_check("float32", source=source)

    assert raised.value.exit_code == 130


@pytest.mark.slow
@needs_torch
def test_monitor_finds_a_past_peak_above_the_idle_memory(tmp_path):
    code = f"""
import os, runpy, torch
def mem_get_info(_):
    if not os.path.exists('peak'):
        return 900, 1000
    os.remove('peak')
    return 200, 1000
torch.cpu.mem_get_info = mem_get_info
runpy.run_module({device_monitor.__name__!r}, None, '__main__')
"""
    with child_process([sys.executable, "-c", code, "cpu"], tmp_path, os.environ) as process:
        monitor = device_monitor.DeviceMonitor(process, tmp_path)
        (peak := tmp_path / "peak").touch()
        deadline_s = time.monotonic() + 60
        while peak.exists():
            assert time.monotonic() < deadline_s
            time.sleep(0.01)

        assert monitor.peak_bytes() == 700
        monitor.start_measurement()
        assert monitor.peak_bytes() == 0


def test_missing_daemon_is_a_failure(greedw, tmp_path):
    assert "no daemon is running" in only_failure(greedw, tmp_path)["text"]


def test_peer_is_a_usage_error(greedw, tmp_path):
    assert greedw("doctor", "b", "--training", "--state-dir", tmp_path).code == 2


@pytest.mark.slow
def test_missing_pytorch_and_running_job_are_failures(greedw, form, tmp_path):
    code = (
        "import runpy, sys; sys.modules['torch'] = None; runpy.run_module('$3', None, '__main__')"
    )
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} -c "{code}"')
    python.chmod(0o755)
    state_dir = form("a", a={"GREEDW_PYTHON": str(python)}).first.state_dir
    assert "PyTorch is not installed" in only_failure(greedw, state_dir)["text"]

    started = greedw("train", "mnist-2nn", "--epochs", 10_000, "--detach", "--state-dir", state_dir)

    assert started.code == 0, started
    assert "greedw stop mnist-2nn-" in only_failure(greedw, state_dir)["advice"]
