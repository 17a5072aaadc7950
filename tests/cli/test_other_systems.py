"""The commands on macOS, native Windows and WSL, which are simulated on Linux."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest

from greedw_cli.diagnosis.findings import Verdict
from greedw_cli.diagnosis.machine import machine_findings
from greedw_cli.diagnosis.wsl import wsl_findings

OTHER_SYSTEM = """
import importlib, os, select, signal, socket, sys
system, module, *arguments = sys.argv[1:]
missing = {
    os: "memfd_create pidfd_open sched_getaffinity posix_fallocate O_TMPFILE O_PATH",
    socket: "SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED MSG_CMSG_CLOEXEC TCP_INFO",
    select: "epoll POLLRDHUP",
}
if system == "win32":
    missing[os] += " fork getuid geteuid uname O_CLOEXEC"
    missing[socket] += " AF_UNIX"
    missing[signal] = "SIGHUP SIGKILL SIGPIPE"
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "uvloop"]))
import shutil, subprocess  # these would look for modules of the simulated system
for owner, names in missing.items():
    for name in names.split():
        vars(owner).pop(name, None)
sys.platform, sys.argv = system, [module, *arguments]
importlib.import_module(module).main()
"""

WSL2 = "5.15.167.4-microsoft-standard-WSL2"


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("system", "ending"),
    [
        ("darwin", "not macOS: run it in a Linux virtual machine or container."),
        ("win32", "not native Windows: run it in WSL2 (wsl --install)."),
    ],
)
@pytest.mark.parametrize(
    ("program", "command", "code"),
    [
        ("greedw", ["greedw_cli.app"], 6),
        ("greedw", ["greedw_cli.app", "demo"], 6),
        ("greedwd", ["greedw_daemon.__main__"], 78),
    ],
)
def test_command_ends_with_one_sentence_on_another_system(
    system: str, ending: str, program: str, command: list[str], code: int
) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", OTHER_SYSTEM, system, *command],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert done.stderr == f"{program} supports only Linux, {ending}\n"
    assert (done.returncode, done.stdout) == (code, "")


@pytest.mark.parametrize(
    ("release", "wslinfo", "verdict", "text", "advice"),
    [
        (WSL2, "echo nat", Verdict.WARN, "NAT networking: other machines cannot", "=mirrored"),
        (WSL2, "echo mirrored", Verdict.OK, "mirrored networking", "Hyper-V firewall"),
        (WSL2, "exit 1", Verdict.WARN, "unknown networking", "=mirrored"),
        ("4.4.0-19041-Microsoft", "exit 1", Verdict.FAIL, "WSL1", "--set-version"),
    ],
)
def test_doctor_explains_the_networking_of_wsl(
    release: str, wslinfo: str, verdict: Verdict, text: str, advice: str, tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    (tmp_path / "wslinfo").write_text(f"#!/bin/sh\n{wslinfo}\n", encoding="ascii")
    (tmp_path / "wslinfo").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(platform, "release", lambda: release)
    findings = machine_findings(tmp_path)
    _, finding = next(findings), next(findings)
    assert (finding.subject, finding.verdict) == ("wsl", verdict)
    assert text in finding.text
    assert advice in finding.advice


def test_doctor_does_not_mention_wsl_on_plain_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "6.1.0-28-amd64")
    assert list(wsl_findings()) == []
