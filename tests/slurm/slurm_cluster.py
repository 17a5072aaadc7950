"""A real Slurm cluster in its own network, mount and PID namespaces.

Each node has its own address, host name and temporary directory. Ending the first process of the
PID namespace ends all others, and removes the namespaces.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path

import psutil

PROGRAMS = ("slurmctld", "slurmd", "srun", "munged", "ip", "unshare", "nsenter")
PATH = f"{os.environ['PATH']}:/usr/sbin"
NODE_TMP = "/run/local"

CONFIG = """
ClusterName=test
SlurmctldHost=login(10.77.0.100)
SlurmUser=root
AuthInfo=socket=/run/munge.socket
StateSaveLocation={root}/state
SlurmdSpoolDir={root}/spool-%n
SlurmdPidFile=/run/slurmd-%n.pid
SlurmctldLogFile={root}/slurmctld.log
SlurmdLogFile={root}/slurmd-%n.log
ProctrackType=proctrack/{tracking}
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=1
ReturnToService=2
KillWait=60
KillOnBadExit=1
PartitionName=all Nodes=ALL Default=YES
"""

START = """
set -e
mount -t tmpfs -o mode=755 none /run
mkdir /run/local
hostname login
ip link set lo up
ip link add switch type bridge
ip address add 10.77.0.100/24 dev switch
ip link set switch up
head -c 128 /dev/urandom > /run/munge.key
chmod 600 /run/munge.key
munged --force --key-file /run/munge.key --socket /run/munge.socket --pid-file /run/munge.pid \
    --log-file /run/munge.log --seed-file /run/munge.seed
slurmctld -D &
for n in $(seq "$1"); do
    mkdir -m 1777 tmp-n$n
    ip netns add n$n
    ip link add n$n type veth peer name eth0 netns n$n
    ip link set n$n master switch up
    ip -n n$n address add 10.77.0.$n/24 dev eth0
    ip -n n$n link set eth0 up
    ip -n n$n link set lo up
    nsenter --net=/run/netns/n$n unshare --uts --mount sh -ec \
        "hostname n$n; mount --bind tmp-n$n /run/local; exec slurmd -D -N n$n" &
done
touch started
wait
"""


def missing_requirement():
    """Return the reason why the cluster cannot run on this machine, or an empty string."""
    if missing := [name for name in PROGRAMS if shutil.which(name, path=PATH) is None]:
        return f"{missing[0]} is missing: install slurmctld, slurmd, slurm-client, munge, iproute2"
    has_failed = subprocess.call(["unshare", "--net", "--pid", "--fork", "true"])
    return "creating namespaces needs root" if has_failed else ""


def wait_for(condition, subject, limit_s=120.0):
    """Return the first true value of ``condition``."""
    deadline_s = time.monotonic() + limit_s
    while not (found := condition()):
        assert time.monotonic() < deadline_s, f"timed out waiting for {subject}"
        time.sleep(0.1)
    return found


class SlurmCluster:
    """A controller and the nodes n1, n2, ..., with two CPUs each.

    With ``tracking="linuxproc"``, Slurm sends SIGTERM to every process of a job. With ``"pgid"``,
    only the tasks get it, as with the cgroup plug-in.
    """

    def __init__(self, root: Path, nodes: int, tracking: str = "linuxproc"):
        self.root, self._nodes = root, nodes
        lines = (f"NodeName=n{n} NodeAddr=10.77.0.{n} CPUs=2\n" for n in range(1, nodes + 1))
        config = root / "slurm.conf"
        config.write_text(CONFIG.format(root=root, tracking=tracking) + "".join(lines))
        (root / "plugstack.conf").touch()
        self._variables = {"SLURM_CONF": str(config), "PATH": PATH, "TMPDIR": NODE_TMP}

    def __enter__(self):
        namespaces = "--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child"
        with (self.root / "start.log").open("wb") as log:
            self._process = subprocess.Popen(
                ["unshare", *namespaces, "sh", "-c", START, "sh", str(self._nodes)],
                cwd=self.root,
                env=self._variables,
                stdout=log,
                stderr=log,
            )
        try:
            wait_for(lambda: (self.root / "started").exists() or self._process.poll(), "Slurm")
            assert self._process.poll() is None, (self.root / "start.log").read_text()
            (self.init,) = psutil.Process(self._process.pid).children()
            wait_for(self.is_idle, "Slurm's nodes")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def start(self, *command, **variables):
        """Start a command on the login node, in the current directory."""
        enter = "nsenter", f"--target={self.init.pid}", "--net", "--uts", "--pid", "--mount"
        own = {name: value for name, value in os.environ.items() if not name.startswith("SLURM")}
        return subprocess.Popen(
            [*enter, f"--wdns={Path.cwd()}", *map(str, command)],
            env=own | self._variables | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def call(self, *command):
        """Return the output of a command that must succeed."""
        process = self.start(*command)
        out, err = process.communicate(timeout=60)
        assert process.returncode == 0, err
        return out.strip()

    def is_idle(self):
        """Return whether all nodes are up and run no job."""
        return self.call("sinfo", "--noheader", "--format=%t") == "idle"

    def processes(self, word):
        """Return the cluster's processes that have ``word`` in their command lines."""
        found = []
        for process in self.init.children(recursive=True):
            try:
                found += [process] * (word in " ".join(process.cmdline()))
            except psutil.NoSuchProcess:
                continue
        return found

    def temporary_files(self):
        """Return the entries of all nodes' temporary directories."""
        return sorted(self.root.glob("tmp-n*/*"))
