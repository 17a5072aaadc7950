"""The packages and variables that ``greedw up HOST`` finds, with a local shell in place of ssh."""

import asyncio
import os
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
from uv import find_uv_bin

from greedw_cli.setup import remote_runner
from greedw_cli.setup.remote_installation import RemoteInstallation
from greedw_cli.setup.ssh_connection import SshConnection
from greedw_daemon.programs.environments.cache import site_directory_of

BASHRC = """
case $- in *i*) ;; *) return;; esac
printf 'A greeting without a newline'
export HF_HOME=/models https_proxy=http://proxy.invalid HF_TOKEN=private OTHER=private
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tools := tmp_path / "tools").mkdir()
    (tools / "python3").symlink_to(Path(sys.executable).resolve())
    variables = f"HOME={tmp_path} SHELL=/bin/bash PATH={tools}:/usr/bin:/bin UV_OFFLINE=1"
    (tools / "ssh").write_text(f'#!/bin/bash\nexec env -i {variables} sh -c "cd; ${{@: -1}}"')
    (tools / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    (tmp_path / ".profile").write_text("export TORCH_HOME=/weights")
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("is_activated", [False, True])
def test_new_environment_has_the_users_pytorch_and_settings_but_no_secrets(home, is_activated):
    site = Path(sysconfig.get_path("purelib", "posix_user", {"userbase": f"{home}/.local"}))
    if is_activated:
        venv.create(home / "own", symlinks=True)
        site = site_directory_of(home / "own")
    (site / "torch").mkdir(parents=True)
    (site / "torch/__init__.py").write_text("print(__file__)")
    (home / ".bashrc").write_text(BASHRC + (". own/bin/activate" if is_activated else ""))

    async def set_up():
        connection = SshConnection("desk")
        try:
            await connection.open()
            installation = await RemoteInstallation.on(connection)
            await installation._create(find_uv_bin())
            python = installation.directory / "bin/python"
            return await connection.run(python, "-c", "import torch"), await connection.run("env")
        finally:
            await connection.close()

    imported, variables = asyncio.run(set_up())
    assert imported.check("import torch") == f"{site}/torch/__init__.py\n"
    expected = {"HF_HOME=/models", "https_proxy=http://proxy.invalid", "TORCH_HOME=/weights"}
    assert expected <= set(variables.out.split())
    assert "private" not in variables.out


@pytest.mark.parametrize("line", ["sleep 600", "exec sh", "exit 1"])
def test_startup_file_that_never_runs_the_command_is_skipped(home, monkeypatch, line):
    (home / ".bashrc").write_text(line)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("SHELL", "/bin/bash")
    monkeypatch.setattr(remote_runner, "_PROBE_S", 0.3)
    assert remote_runner._shell_variables()["HOME"] == str(home)
