"""A daemon passes on only the variables that describe its machine."""

import os

from greedw_daemon.worker.hosting.run_variables import KEEP_ALL, daemon_variables, run_variables

MACHINE = {
    "HOME": "/home/ada",
    "PATH": "/opt/conda/bin:/usr/bin",
    "LC_ALL": "C.UTF-8",
    "LD_LIBRARY_PATH": "/opt/cuda/lib64",
    "CUDA_VISIBLE_DEVICES": "",
    "HF_HOME": "/data/hf",
    "HF_HUB_OFFLINE": "1",
    "HF_DATASETS_CACHE": "/data/sets",
    "https_proxy": "http://ada:hunter2@proxy:3128",
    "GREEDW_THREADS": "2",
}
INSTALLER = {"UV_INDEX_OWN_PASSWORD": "hunter2", "UV_INDEX": "https://ada:hunter2@index/simple"}
SHELL = {
    "MAX_SAMPLES": "100",
    "USE_CACHE": "0",
    "DATA_DIR": "/data/old",
    "HF_HUB_OFFLINE": "1",
    "CUDA_LAUNCH_BLOCKING": "1",
    "OMP_NUM_THREADS": "1",
    "HF_TOKEN": "private",
    "WANDB_API_KEY": "private",
    "SSH_AUTH_SOCK": "/run/agent",
    "GREEDW_JOIN": "gw1",
    "NOTIFY_SOCKET": "/run/terminal",
}


def test_runs_get_the_machines_variables_and_the_daemon_also_those_of_its_installer():
    assert daemon_variables(MACHINE | INSTALLER | SHELL) == MACHINE | INSTALLER
    assert run_variables(MACHINE | INSTALLER | SHELL) == MACHINE


def test_search_path_keeps_installed_packages_and_no_project(tmp_path):
    (tmp_path / "module" / "numpy-2.0.dist-info").mkdir(parents=True)
    (tmp_path / "project").mkdir()
    given = os.pathsep.join(str(tmp_path / name) for name in ("project", "module", "missing"))
    assert run_variables({"PYTHONPATH": given}) == {"PYTHONPATH": str(tmp_path / "module")}


def test_daemon_of_one_command_keeps_its_variables_but_no_invitation():
    kept = run_variables(daemon_variables(SHELL | KEEP_ALL))
    assert (SHELL | KEEP_ALL).keys() - kept.keys() == {"GREEDW_JOIN"}
