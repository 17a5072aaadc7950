"""Machines for tests of the setup over SSH, each with a real sshd in its own namespaces.

A machine has its own network, host name, processes, ``/home``, ``/run`` and ``/dev/shm``. A bare
machine also has its own ``/tmp``, an ordinary user, and a ``python3`` without packages. It sees
neither the source tree nor the tests' environment. All machines read packages from one read-only
directory of wheels, because the network has no route to a package index.
"""

import contextlib
import os
import pty
import re
import select
import shlex
import shutil
import site
import stat
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import pytest

from greedw_p2p.kernels.cache_dirs import cache_directories
from tests.support.faulty_namespaces import FaultyNamespaces, namespaces_are_allowed

ROOT: Final = Path(__file__).parents[2]
SSHD: Final = Path("/usr/sbin/sshd")
PYTHON: Final = Path(sys.executable).resolve()
SYSTEM_PATH: Final = "/run/bin:/usr/bin:/bin"
WHEELS: Final = "/run/wheels"
COMMAND_S: Final = 240.0

IS_PYTHON_PUBLIC: Final = all(parent.stat().st_mode & stat.S_IXOTH for parent in PYTHON.parents)
USER_ID: Final = 4711 if IS_PYTHON_PUBLIC else 0


@dataclass
class Machine:
    """One machine. ``home`` is the home directory's path on it, and ``files`` its path outside."""

    name: str
    home: str = "/home/ada"
    is_bare: bool = True
    missing_modules: Sequence[str] = ("ensurepip", "venv")
    """The packages of the standard library that a bare machine lacks."""

    variables: dict[str, str] = field(default_factory=dict)
    prefix: Sequence[str] = ()
    """A command that runs all of the machine's processes, such as one that joins a cgroup."""

    has_systemd: bool = False
    """Whether a bare machine's first process is systemd, with logind."""

    files: Path = field(init=False)
    reboot: Callable[[], None] = field(init=False)
    """Kills all processes, as a power failure does, and starts the machine again."""

    _enter: list[str] = field(init=False)

    @property
    def user_id(self) -> int:
        return USER_ID if self.is_bare else 0

    def run(self, line: str, *, timeout_s: float = COMMAND_S) -> subprocess.CompletedProcess[str]:
        """Run a shell command as the user, in the home directory and without a terminal."""
        return subprocess.run(
            self._command(line),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            start_new_session=True,
        )

    def output(self, line: str) -> str:
        """Run a shell command that must succeed, and return its standard output."""
        result = self.run(line)
        assert result.returncode == 0, f"{line}: {result.stdout}{result.stderr}"
        return result.stdout

    def type(
        self, line: str, answers: Mapping[str, str] = {}, *, timeout_s: float = COMMAND_S
    ) -> tuple[int, str]:
        """Run a command in a terminal and answer its prompts; return its exit code and output."""
        terminal, device = pty.openpty()
        command = ["setsid", "--ctty", "--wait", *self._command(line)]
        process = subprocess.Popen(command, stdin=device, stdout=device, stderr=device)
        os.close(device)
        shown, answered, deadline_s = b"", 0, time.monotonic() + timeout_s
        try:
            with contextlib.suppress(OSError):  # the last process has closed the terminal
                while time.monotonic() < deadline_s:
                    # As in a shell, a run's helper process may keep the terminal open for longer.
                    has_ended = process.poll() is not None
                    if select.select([terminal], [], [], 0.2)[0]:
                        shown += os.read(terminal, 65_536)
                    elif has_ended:
                        break
                    for prompt, answer in answers.items():
                        if prompt.encode() in shown[answered:]:
                            answered = len(shown)
                            os.write(terminal, answer.encode())
                else:
                    pytest.fail(f"{line!r} did not end within {timeout_s} s: {shown.decode()}")
            return process.wait(COMMAND_S), shown.decode().replace("\r\n", "\n")
        finally:
            os.close(terminal)
            process.kill()
            process.wait()

    def _command(self, line: str) -> list[str]:
        variables = {"HOME": self.home, "LANG": "C.UTF-8", "TERM": "dumb", **self.variables}
        assignments = [f"{name}={value}" for name, value in variables.items()]
        script = f'cd; PATH="$HOME/.local/bin:$PATH"; {line}'
        return [
            *self.prefix,
            *self._enter,
            "env",
            "-i",
            *assignments,
            "bash",
            "--norc",
            "-c",
            script,
        ]


def documented_commands(page: str) -> list[str]:
    """Return the lines of a page's ``bash`` blocks."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return "".join(re.findall(r"(?ms)^```bash\n(.*?)^```$", text)).splitlines()


@contextlib.contextmanager
def ssh_machines(
    directory: Path, machines: Sequence[Machine], wheels: Path
) -> Iterator[FaultyNamespaces]:
    """Run machines that accept each other's SSH key, and yield their network.

    The end of the context kills all of their processes.
    """
    if not (SSHD.exists() and namespaces_are_allowed()):
        abort = pytest.fail if "TESTS_NEED_SYSTEM" in os.environ else pytest.skip
        abort("needs root, and Debian's packages openssh-server and iproute2")
    for key in ("host_key", "id_ed25519"):
        subprocess.run(
            ["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", directory / key], check=True
        )
    with contextlib.ExitStack() as stack:
        network = FaultyNamespaces(machine.name for machine in machines)
        stack.callback(network.close)
        # A second name of each machine is missing from known_hosts.
        hosts = "".join(f"{network.host(m.name)} {m.name} {m.name}.lan\n" for m in machines)
        (directory / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")

        def boot(machine: Machine, running: contextlib.ExitStack) -> None:
            running.close()
            prefix = running.enter_context(_own_cgroup()) if machine.has_systemd else []
            running.enter_context(_booted(directory, machine, network, wheels, prefix))

        for machine in machines:
            _write_files(directory, machine, ",".join(one.name for one in machines))
            machine.reboot = partial(boot, machine, stack.enter_context(contextlib.ExitStack()))
            machine.reboot()
        yield network


@contextlib.contextmanager
def _own_cgroup() -> Iterator[list[str]]:
    """Yield a command prefix that makes a new cgroup the root of the command's hierarchy."""
    root = next(m.mountpoint for m in psutil.disk_partitions(all=True) if m.fstype == "cgroup2")
    group = Path(tempfile.mkdtemp(prefix="greedw-test-", dir=root))
    group.chmod(0o755)
    try:
        script = 'echo $$ > "$0/cgroup.procs" && exec unshare --cgroup --ipc "$@"'
        yield ["sh", "-c", script, str(group)]
    finally:
        (group / "cgroup.kill").write_text("1")
        deadline_s = time.monotonic() + COMMAND_S
        while "populated 1" in (group / "cgroup.events").read_text():
            assert time.monotonic() < deadline_s, f"{group} still has processes"
            time.sleep(0.05)
        for path, _, _ in os.walk(group, topdown=False):
            os.rmdir(path)


def _write_files(directory: Path, machine: Machine, known_hosts: str) -> None:
    own = directory / machine.name
    machine.files = own / machine.home.lstrip("/")
    machine.variables = {
        "PATH": SYSTEM_PATH,
        "NUMBA_CACHE_DIR": "/run/kernels",
        "PIP_FIND_LINKS": WHEELS,
        "PIP_NO_INDEX": "1",
        "UV_FIND_LINKS": WHEELS,
        "UV_OFFLINE": "1",
    } | machine.variables
    keys = machine.files / ".ssh"
    keys.mkdir(parents=True, mode=0o700)
    shutil.copy(directory / "id_ed25519", keys)
    shutil.copy(directory / "id_ed25519.pub", keys / "authorized_keys")
    (keys / "known_hosts").write_text(f"{known_hosts} {(directory / 'host_key.pub').read_text()}")
    for path in (machine.files, keys, *keys.iterdir()):
        os.chown(path, machine.user_id, machine.user_id)
    (own / "passwd").write_text(
        f"ada:*:{machine.user_id}:{machine.user_id}::{machine.home}:/bin/bash\n"
        "root:*:0:0::/root:/bin/sh\nsshd:*:100:65534::/run/sshd:/bin/false\n"
        "messagebus:*:101:65534::/:/bin/false\npolkitd:*:102:65534::/:/bin/false\n"
    )
    variables = " ".join(f'"{name}={value}"' for name, value in machine.variables.items())
    (own / "sshd_config").write_text(
        "HostKey /run/host_key\nPidFile none\nPasswordAuthentication no\n"
        f"KbdInteractiveAuthentication no\nSetEnv {variables}\n"
    )


def _boot_script(directory: Path, machine: Machine, wheels: Path) -> str:
    own, kernels = directory / machine.name, cache_directories()[0]
    kernels.mkdir(parents=True, exist_ok=True)
    commands: list[list[object]] = [
        ["hostname", machine.name],
        ["mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run"],
        ["mount", "-t", "tmpfs", "none", "/dev/shm"],  # noqa: S108
        ["mkdir", "/run/sshd", "/run/bin", "/run/kernels", WHEELS],
        ["ln", "-s", PYTHON, "/run/bin/python3"],
        ["cp", directory / "host_key", own / "sshd_config", "/run"],
        ["mount", "--bind", "-o", "ro", wheels, WHEELS],
        ["mount", "--bind", kernels, "/run/kernels"],
        ["mount", "--bind", directory / "hosts", "/etc/hosts"],
        ["mount", "--bind", own / "passwd", "/etc/passwd"],
        ["mount", "--bind", own / "home", "/home"],
    ]
    script = "".join(f"{shlex.join(map(str, command))}\n" for command in commands)
    if machine.is_bare:
        hidden = [*site.getsitepackages([sys.base_prefix]), str(ROOT), "/tmp"]  # noqa: S108
        hidden += [sys.prefix] if sys.prefix != sys.base_prefix else []
        hidden += [f"{sysconfig.get_path('stdlib')}/{name}" for name in machine.missing_modules]
        script += f"cd /; for path in {shlex.join(hidden)}; do\n"
        script += '  if [ -d "$path" ]; then mount -t tmpfs none "$path"; fi\ndone\n'
    if machine.has_systemd:
        return f"set -e\n{script}{Path(__file__).with_name('boot_systemd.sh').read_text()}"
    # The shell stays as process 1, which must collect the exit codes of orphans.
    return f"set -e\n{script}{SSHD} -f /run/sshd_config\necho ready\nsleep infinity & wait\n"


@contextlib.contextmanager
def _booted(
    directory: Path, machine: Machine, network: FaultyNamespaces, wheels: Path, cgroup: list[str]
) -> Iterator[None]:
    unshare = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
    script = _boot_script(directory, machine, wheels)
    prefix = [*machine.prefix, *network.prefix_of(machine.name), "setpriv", "--pdeathsig=KILL"]
    command = [*cgroup, *prefix, *unshare, "bash", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n", f"{machine.name} did not start"
            (first,) = psutil.Process(process.pid).children()
            user = [f"--setuid={machine.user_id}", f"--setgid={machine.user_id}"]
            spaces = ["--mount", "--uts", "--net", "--pid"]
            machine._enter = ["nsenter", f"--target={first.pid}", *spaces, *user]
            listening = "for _ in $(seq 500); do ss -Hltn | grep -q :22 && break; sleep 0.02; done"
            machine.output(listening)
            yield
        finally:
            process.kill()
