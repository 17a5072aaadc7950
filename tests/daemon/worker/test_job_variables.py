"""A process that repeats a user's code starts with the job's settings, and not the daemon's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_daemon.worker.hosting.process import worker_environment
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.compute.shipping import start_variables
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.launch import LaunchSettings

DAEMON = {"PYTHONHASHSEED": "11", "PYTHONOPTIMIZE": "1", "PYTHONUTF8": "0", "TZ": "EAST-5"}


def started_with(**sent):
    resources = WorkerResources().with_variables(sent)
    environment = worker_environment(1, resources, DAEMON)
    return {name: environment[name] for name in (*DAEMON, "LC_ALL") if name in environment}


@pytest.mark.parametrize("sent", [{}, {"PYTHONHASHSEED": b"random"}, {"PYTHONHASHSEED": b""}])
def test_worker_has_the_default_seed_and_none_of_the_daemons_settings(sent):
    assert started_with(**sent) == {"PYTHONHASHSEED": "0"}


def test_worker_has_the_jobs_settings():
    assert started_with(PYTHONHASHSEED=b"42", TZ=b"UTC") == {"PYTHONHASHSEED": "42", "TZ": "UTC"}


def test_worker_of_a_daemon_with_a_legacy_locale_has_the_scripts_encoding(monkeypatch):
    monkeypatch.setattr(start_variables, "_has_legacy_encoding", lambda: True)

    assert started_with()["PYTHONUTF8"] == "1"
    assert started_with(LC_ALL=b"C", PYTHONUTF8=b"0")["PYTHONUTF8"] == "0"


def test_script_sends_its_options_and_a_legacy_encoding():
    code = f"from {start_variables.__name__} import *; print(sorted(own_start_variables().items()))"
    shell = start_variables.with_start_variables(os.environ, {"PYTHONUTF8": "0", "LC_ALL": "C"})

    printed = subprocess.check_output(
        [sys.executable, "-O", "-B", "-c", code], env=shell, text=True
    )

    assert printed == "[('LC_ALL', 'C'), ('PYTHONOPTIMIZE', '1'), ('PYTHONUTF8', '0')]\n"


@pytest.mark.parametrize(
    ("name", "remedy"), [("OMP_NUM_THREADS", "the setting threads"), ("PYTHONPATH", "omit it")]
)
def test_variable_that_a_job_cannot_set_is_refused_with_a_remedy(name, remedy):
    with pytest.raises(ValueError, match=remedy):
        LaunchSettings.create(Bundle("", {}), Path(), (), [f"{name}=1"])
