"""Create a sample of a release's files: ``python make.py COMMIT VERSION``; see README.md.

The script uses only that commit's own commands, so it also works with later releases.
"""

import argparse
import hashlib
import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
from pathlib import Path

import numpy as np

HERE = Path(__file__).parent
MEMBERS = ("attic", "cellar", "desk")
GUEST = "guest"
"""A node that joins and is then evicted."""

PACKAGES = ("greedw_p2p", "daemon/greedw_daemon", "cli/greedw_cli", "cli/greedw")
KERNELS = "greedw_p2p/kernels/__pycache__"

WAIT_S = 600.0
OMITTED = (
    "lock",
    "lock.host",
    "reserve",
    "control.sock",
    "runs/*/spare-*",
    "runs/*/emergency-space",
    "hosted/*/*/emergency-space",
)
"""Files that greedw recreates. Those that reserve disk space are random bytes."""

DATA = "/proc/self/cwd"
"""Location of the jobs' data, which is part of the sample. A job stores this path; it resolves
through the daemon's working directory, so it is valid wherever the sample is unpacked."""

PAUSED = ("--env", "PAUSES")
"""Workers do not inherit the variable by which a scenario delays a script."""

RUN_EPOCHS = {"completed": 2, "finished": 4, "running": 20, "queued": 3}
"""The runs of the sample in runs/, in order of submission. Only the first script has ended."""

HAND_OVER_EPOCHS = 40
HAND_OVER_CASES = ("before", "after")
"""The clusters of the sample in hand-over/, named by the time of their power failure."""

HANDED_OVER = "The job continues the training after step"
WORKER_THREAD = "the script's process"
"""A daemon logs this in place of the interpreter if the worker is a thread of the script."""

TEXT_EPOCHS = {"finished": 2, "interrupted": 30}
"""The runs of the sample in texts/, in order of submission."""

JOINED_BATCHES = "a pass has joined batches"

AUTO_OPTIONS = ("--batch", 8, "--lr", 0.01, "--local-steps", "auto")

_EMULATE = """
import pathlib, sys
from greedw_daemon.emulation.conditions import Conditions, NodeConditions
file, node = pathlib.Path(sys.argv[1]), NodeConditions(2, 2, float(sys.argv[2]))
names = sys.argv[3:]
if not file.exists():
    Conditions.create(file, dict.fromkeys(names, node))
for name in names:
    Conditions(file).set(name, node)
"""


class Release:
    """Runs one commit's daemons and commands in the sample directory."""

    def __init__(self, source, sample):
        self.sample = sample
        self.daemons = {}
        self.daemon_program = ("-m", "greedw_daemon")
        self._commands = []
        self._ports = {name: free_port() for name in (*MEMBERS, GUEST)}
        kept = {name: value for name, value in os.environ.items() if "GREEDW" not in name}
        # greedw run would send the release's code with each script from any other directory.
        installed = sample.parent / "site-packages"
        for package in PACKAGES:
            shutil.copytree(source / package, installed / Path(package).name)
        # Without its own metadata, the release would report the version of this environment.
        version = tomllib.loads((source / "pyproject.toml").read_text())["project"]["version"]
        metadata = installed / f"greedw_p2p-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: greedw-p2p\nVersion: {version}\n")
        # Cached kernels are named by their source, so the release reuses the unchanged ones.
        (installed / KERNELS).mkdir(exist_ok=True)
        for kernel in (HERE.parents[1] / KERNELS).glob("*.nbc"):
            shutil.copy(kernel, installed / KERNELS)
        self.environment = kept | {"PYTHONPATH": str(installed), "GREEDW_CONFIG": os.devnull}
        self.environment["PAUSES"] = str(sample.parent / "pauses")  # see programs/train.py
        # Runs record their interpreter and PATH, which must not name the maintainer's directories.
        (prefix := sample.parent / "python").symlink_to(sys.prefix)
        self.python = prefix / Path(sys.executable).relative_to(sys.prefix)
        self.environment["PATH"] = os.pathsep.join((str(self.python.parent), os.defpath))
        self._conditions = None

    def emulate(self, slowdown):
        """Emulate slower CPUs, and links of 2 Mbit/s. The first call must precede ``start``."""
        self._conditions = self.sample.parent / "conditions"
        command = [self.python, "-P", "-c", _EMULATE, self._conditions, str(slowdown), *MEMBERS]
        subprocess.run(command, env=self.environment, check=True)

    def form_pair(self):
        """Start a cluster of two members that run programs, and return their names."""
        first, second = MEMBERS[:2]
        self.start(first, second)
        self.run(first, "init", "--name", "house")
        self.run(second, "join", "--programs", self.run_json(first, "invite")["token"])
        self.wait_for_members(first, second)
        return first, second

    def start(self, *names):
        for name in names:
            listen = f"127.0.0.1:{self._ports[name]}"
            command = [self.python, "-P", *self.daemon_program, "--name", name]
            command += ["--state-dir", name, "--listen", listen]
            lab = {"GREEDW_LAB": f"{name}:{self._conditions}"} if self._conditions else {}
            with (self.sample.parent / f"{name}.log").open("ab") as log:
                self.daemons[name] = subprocess.Popen(
                    command, cwd=self.sample, env=self.environment | lab, stderr=log
                )
        for name in names:
            wait_for(lambda name=name: self.run(name, "status", "--json", check=False))

    def run(self, name, *arguments, check=True):
        """Run a command and return its output, or None if it fails and ``check`` is false."""
        command = [self.python, "-P", "-m", "greedw_cli", *map(str, arguments)]
        done = subprocess.run(
            [*command, "--state-dir", name],
            cwd=self.sample,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if not check else None,
            text=True,
            check=check,
        )
        return done.stdout.strip() if done.returncode == 0 else None

    def start_script(self, name, *arguments):
        """Start ``greedw run`` in the sample's project, and return its process."""
        command = [self.python, "-P", "-m", "greedw_cli", "run", "--state-dir", f"../{name}"]
        process = subprocess.Popen(
            [*command, *map(str, arguments)], cwd=self.sample / "project", env=self.environment
        )
        self._commands.append(process)
        return process

    def kill_scripts(self):
        """Kill each running ``greedw run`` and its script, which has a session of its own."""
        for process in self._commands:
            if process.poll() is None:
                children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
                process.kill()
                process.wait()
                for child in children.split():
                    os.kill(int(child), signal.SIGKILL)

    def cut_power(self):
        """Kill all scripts and daemons, so that no daemon sees a script end."""
        for daemon in self.daemons.values():
            daemon.send_signal(signal.SIGSTOP)
        self.kill_scripts()
        self.kill()

    def run_json(self, name, *arguments):
        return json.loads(self.run(name, *arguments, "--json"))

    def job(self, name, job):
        return next((j for j in self.run_json(name, "jobs")["jobs"] if j["id"] == job), {})

    def wait_for_members(self, *names):
        def are_there(name):
            members = self.run_json(name, "status")["members"]
            return sorted(m["name"] for m in members if m["state"] == "alive") == sorted(names)

        for name in names:
            wait_for(lambda name=name: are_there(name))

    def wait_for_end(self, job):
        for name in self.daemons:
            wait_for(lambda name=name: name in self.job(name, job).get("digests", ()))
            wait_for(lambda name=name: self.checkpoints(name, job))

    def checkpoints(self, name, job):
        return sorted((self.sample / name / "checkpoints" / job).glob("[0-9]*"))

    def kill(self, *names):
        """Kill the named daemons (default: all) simultaneously, as a power failure does."""
        ended = [self.daemons.pop(name) for name in names or list(self.daemons)]
        for daemon in ended:
            daemon.kill()
        for daemon in ended:
            daemon.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the release's commit, or a directory with its source")
    parser.add_argument("name", help="name of the sample: the release's version")
    scenarios = {
        "jobs": run_jobs,
        "runs": run_scripts,
        "auto": run_auto,
        "ranks": run_ranks,
        "hand-over": run_hand_overs,
        "texts": run_texts,
    }
    kinds = parser.add_mutually_exclusive_group()
    for kind in scenarios:
        text = f"create the sample in {kind}/"
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind, help=text)
    options = parser.parse_args()
    scenario, target = scenarios.get(options.kind, run_cluster), HERE / (options.kind or "")
    with tempfile.TemporaryDirectory() as scratch:
        create(options.commit, scenario, Path(scratch), target / f"{options.name}.tar.xz")


def create(commit, scenario, scratch, archive):
    """Run a scenario in ``scratch / "sample"``, and store its files."""
    source, sample = scratch / "source", scratch / "sample"
    sample.mkdir()
    if Path(commit).is_dir():
        source = Path(commit).absolute()
    else:
        files = subprocess.check_output(["git", "archive", commit], cwd=HERE.parents[1])
        source.mkdir()
        subprocess.run(["tar", "x"], cwd=source, input=files, check=True)
    release = Release(source, sample)
    try:
        scenario(release)
    except BaseException:
        for log in sorted(scratch.glob("*.log")):
            sys.stderr.write(f"--- {log.name}\n{log.read_text()[-3000:]}\n")
        raise
    finally:
        release.kill_scripts()
        release.kill()
    archive.parent.mkdir(exist_ok=True)
    pack(archive, {path.name: path for path in sample.iterdir()})


def pack(target, files):
    """Write an archive; ``files`` maps names in the archive to paths."""
    with tarfile.open(target, "w:xz", preset=9) as packed:
        for name in sorted(files):
            packed.add(files[name], name)
    sys.stdout.write(f"{target}: {target.stat().st_size:,} bytes\n")


def run_cluster(release):
    """Run a scenario that creates every kind of state file, and record the commands' output."""
    write_digits(release.sample / "digits")
    write_texts(release.sample)
    first = MEMBERS[0]
    release.start(*MEMBERS, GUEST)
    release.run(first, "init", "--name", "house")
    for name in (*MEMBERS[1:], GUEST):
        token = json.loads(release.run(first, "invite", "--json"))["token"]
        release.run(name, "join", token)
    release.wait_for_members(*MEMBERS, GUEST)
    release.run(first, "evict", GUEST)
    release.kill(GUEST)
    release.run(first, "invite", "--ttl", "30d", "--uses", 3)
    release.wait_for_members(*MEMBERS)
    digits = ("mnist-2nn", "--data", f"{DATA}/digits", "--batch", 30, "--detach")
    finished = release.run(first, "train", *digits, "--epochs", 3)
    release.wait_for_end(finished)
    # This weight decay zeroes the parameters that have no gradient, which keeps the sample small.
    decay = ("--optimizer", "adamw", "--lr", 0.01, "--weight-decay", 50)
    stopped = release.run(first, "train", *digits, *decay, "--epochs", 9999, "--reduction", "exact")
    wait_for(lambda: release.job(first, stopped).get("round", 0) > 200)
    release.run(first, "stop", stopped)
    release.wait_for_end(stopped)
    release.kill()
    # After all members restart, they agree on a successor lineage.
    release.start(*MEMBERS)
    release.wait_for_members(*MEMBERS)
    # In 0.5.0, PageRank fails in single-node mode.
    ranked = release.run(first, "pagerank", "--rounds", 20, "--together", "--detach")
    release.wait_for_end(ranked)
    texts = ("text-cnn", "--data", f"{DATA}/texts.tsv", "--embeddings", f"{DATA}/vectors.txt")
    interrupted = release.run(first, "train", *texts, "--batch", 10, "--epochs", 9999, "--detach")
    wait_for(lambda: all(len(release.checkpoints(name, interrupted)) > 1 for name in MEMBERS))
    recorded = {
        "members": release.run_json(first, "status")["members"],
        "jobs": release.run_json(first, "jobs")["jobs"],
        "invites": release.run_json(first, "invites")["invites"],
    }
    release.kill()
    recorded["ended"] = {
        "finished": finished,
        "stopped": stopped,
        "ranked": ranked,
        "cut": interrupted,
    }
    recorded["predictions"] = {
        job: release.run_json(first, "predict", file, "--job", job)
        for job, file in (
            (finished, "digits/t10k-images-idx3-ubyte"),
            (stopped, "digits/t10k-images-idx3-ubyte"),
            (interrupted, "new.txt"),
        )
    }
    (release.sample / "told.json").write_text(json.dumps(recorded, indent=2) + "\n")
    prune(release, MEMBERS[:2])


def run_jobs(release):
    """Run a finished and a stopped job of each kind on two members, and record their exports."""
    write_digits(release.sample / "digits")
    first, _ = release.form_pair()
    # A job records its program's path, which must not name the maintainer's directories.
    arrays = shutil.copy(HERE / "programs" / "arrays.py", release.sample)
    layers = shutil.copy(HERE / "programs" / "layers.py", release.sample)
    adamw = ("--optimizer", "adamw", "--lr", 0.01)
    # This weight decay zeroes the parameters that have no gradient, so they compress well.
    digits = ("mnist-2nn", "--data", f"{DATA}/digits", *adamw, "--weight-decay", 99)
    kinds = {
        "built-in": (*digits, "--batch", 30, "--together"),
        "numpy": (arrays, "--batch", 30, "--together"),
        "local": (arrays, "--batch", 5, "--local-steps", 3),
        "torch": (layers, *adamw, "--weight-decay", 0.01, "--batch", 30, "--together"),
    }

    def start(kind, epochs):
        return release.run(first, "train", *kinds[kind], "--epochs", epochs, "--detach")

    ids = {}
    for kind in kinds:
        job = ids[f"{kind} finished"] = start(kind, 3)
        release.wait_for_end(job)
        job = ids[f"{kind} stopped"] = start(kind, 9999)
        wait_for(lambda job=job: release.job(first, job).get("round", 0) > 30)
        release.run(first, "stop", job)
        release.wait_for_end(job)
    interrupted = ids["numpy interrupted"] = start("numpy", 9999)
    wait_for(lambda: len(release.checkpoints(first, interrupted)) > 1)
    jobs = {case: release.job(first, job) for case, job in ids.items()}
    release.kill()
    record_exports(release, first, jobs)
    (release.sample / "jobs.json").write_text(json.dumps(jobs, indent=2) + "\n")
    prune(release, (first,))


def run_auto(release):
    """Run jobs with ``--local-steps auto`` on slow links, and cut the power during one."""
    release.emulate(slowdown=1)
    first, second = release.form_pair()
    for program in ("arrays.py", "circle.py"):  # a job records its program's path
        shutil.copy(HERE / "programs" / program, release.sample)

    def start(program, epochs):
        return release.run(first, "train", program, *AUTO_OPTIONS, "--epochs", epochs, "--detach")

    ids = {"solo": start("arrays.py", 4)}
    release.wait_for_end(ids["solo"])
    # Local SGD is chosen if a step takes about as long as an all-reduce.
    release.emulate(slowdown=4)
    ids["finished"] = start("circle.py", 4)
    assert release.job(first, ids["finished"])["local_steps"], "the release chose another mode"
    release.wait_for_end(ids["finished"])
    stopped = ids["stopped"] = start("circle.py", 9999)
    wait_for(lambda: release.job(first, stopped).get("round", 0) > 15)
    release.run(first, "stop", stopped)
    release.wait_for_end(stopped)
    interrupted = ids["interrupted"] = start("circle.py", 9999)
    wait_for(lambda: all(len(release.checkpoints(n, interrupted)) > 1 for n in (first, second)))
    queued = ids["queued"] = start("circle.py", 2)
    wait_for(lambda: all(release.job(n, queued).get("state") == "queued" for n in (first, second)))
    jobs = {case: release.job(first, job) for case, job in ids.items()}
    release.kill()
    is_local = [job["local_steps"] > 0 for job in jobs.values()]
    assert is_local == [False, True, True, True, False], jobs
    record_exports(release, first, {case: job for case, job in jobs.items() if case != "queued"})
    (release.sample / "jobs.json").write_text(json.dumps(jobs, indent=2) + "\n")
    prune(release, (first,))


def run_ranks(release):
    """Finish a run with ranks, and cut the power during another one, which a job waits for."""
    (release.sample / "project").mkdir()
    shutil.copy(HERE / "programs" / "ranks.py", release.sample / "project")
    shutil.copy(HERE / "programs" / "arrays.py", release.sample)
    first, second = release.form_pair()
    assert release.start_script(first, "--ranks", "all", "ranks.py", 3).wait(WAIT_S) == 0
    release.start_script(first, "--ranks", "all", "ranks.py", 99_999)
    runs = release.sample / first / "runs"
    wait_for(lambda: any("step 5 " in file.read_text() for file in runs.glob("*/stdout")))
    job = release.run(first, "train", "arrays.py", "--batch", 30, "--epochs", 3, "--detach")
    wait_for(lambda: all(release.job(n, job).get("state") == "queued" for n in (first, second)))
    finished, running = release.run_json(first, "status")["runs"]
    assert (finished["state"], running["state"]) == ("finished", "running")
    recorded = {"finished": finished, "running": running, "queued": release.job(first, job)}
    release.cut_power()
    (release.sample / "runs.json").write_text(json.dumps(recorded, indent=2) + "\n")
    prune(release, (first,))


def record_exports(release, name, jobs):
    """Add the round and the array digests of its export to each job's status."""
    exported = release.sample.parent / "exported.npz"
    for job in jobs.values():
        answer = release.run_json(name, "export", job["id"], "--optimizer-state", "-o", exported)
        job["export"] = {"round": answer["round"], "arrays": digests_of(exported)}
        exported.unlink()


def run_scripts(release):
    """Cut the power during several ``greedw run``, and record their results under ``python``."""
    write_project(release.sample / "project", "train.py")
    pauses = release.sample.parent / "pauses"
    pauses.mkdir()
    for pause in ("finished.script", "running.script", "running.job"):
        (pauses / pause).touch()
    first, _ = release.form_pair()
    ids = {}

    def new_job():
        jobs = release.run_json(first, "jobs")["jobs"]
        return {job["id"] for job in jobs if job["state"] != "preparing"} - set(ids.values())

    def has_printed(text, runs):
        outputs = (release.sample / first).glob("runs/*/std*")
        return sum(text in output.read_text() for output in outputs) == runs

    for case, epochs in RUN_EPOCHS.items():
        process = release.start_script(first, *PAUSED, "--together", "train.py", case, epochs)
        (ids[case],) = wait_for(new_job)
        if case in {"completed", "finished"}:
            release.wait_for_end(ids[case])
        if case == "completed":
            assert process.wait(WAIT_S) == 0
    wait_for(lambda: has_printed("epoch 1 ", 3) and has_printed("is queued", 1))
    wait_for(lambda: release.job(first, ids["running"])["round"] > 70)
    jobs = {case: release.job(first, job) for case, job in ids.items()}
    release.kill_scripts()
    release.kill()
    assert [job["state"] for job in jobs.values()] == ["finished", "finished", "running", "queued"]
    (release.sample / "jobs.json").write_text(json.dumps(jobs, indent=2) + "\n")
    shutil.rmtree(pauses)
    record_expected(release, "train.py", RUN_EPOCHS)
    prune(release, (first,))


def run_hand_overs(release):
    """Cut the power before and after the hand-over of a ``greedw run`` without options."""
    write_project(release.sample / "project", "hand_over.py")
    pauses = release.sample.parent / "pauses"
    pauses.mkdir()
    (pauses / "slow").touch()
    holds = pauses / MEMBERS[0], pauses / "process"
    for hold in holds:  # a hand-over needs the worker on the script's machine
        hold.touch()
    runs = {"before": interrupt_script(release, "before")}
    for hold in holds:
        hold.unlink()
    runs["after"] = interrupt_script(release, "after")
    (release.sample / "runs.json").write_text(json.dumps(runs, indent=2) + "\n")
    shutil.rmtree(pauses)
    record_expected(release, "hand_over.py", dict.fromkeys(HAND_OVER_CASES, HAND_OVER_EPOCHS))


def interrupt_script(release, case):
    """Interrupt a run on a new cluster, move that to the directory ``case``, and return the run."""
    first, second = release.form_pair()
    release.start_script(first, *PAUSED, "hand_over.py", case, HAND_OVER_EPOCHS)

    def output():
        return "".join(file.read_text() for file in (release.sample / first).glob("runs/*/std*"))

    if case == "before":
        wait_for(lambda: "epoch 2 " in output())
        wait_for(lambda: list((release.sample / second).glob("scripts/*/own-*")))
    else:
        wait_for(lambda: HANDED_OVER in output())
        epochs = output().count(" norm ")
        wait_for(lambda: output().count(" norm ") > epochs + 2)
        wait_for(lambda: list((release.sample / first).glob("checkpoints/*/[0-9]*")))
    status = release.run_json(first, "status")
    release.cut_power()
    states = [job["state"] for job in status["jobs"]]
    assert states == ([] if case == "before" else ["running"]), status
    if case == "after":
        log = (release.sample.parent / f"{first}.log").read_text().splitlines()
        workers = [line for line in log if "worker started" in line]
        assert WORKER_THREAD in workers[-1], f"the worker is no thread of the script: {workers}"
    prune(release, (first, second))
    (release.sample / case).mkdir()
    for name in (first, second):
        shutil.move(release.sample / name, release.sample / case)
    return status["runs"][0]


def run_texts(release):
    """Finish a script whose texts are regrouped, and cut the power during another one."""
    write_project(release.sample / "project", "texts.py")
    pauses = release.sample.parent / "pauses"
    pauses.mkdir()
    (pauses / "slow").touch()
    first, _ = release.form_pair()

    def start(case):
        script = "texts.py", case, TEXT_EPOCHS[case]
        return release.start_script(first, *PAUSED, "--together", *script)

    def regrouped_jobs():
        logs = "".join(log.read_text() for log in release.sample.parent.glob("*.log"))
        reports = "".join(line for line in logs.splitlines() if JOINED_BATCHES in line)
        return [job for job in release.run_json(first, "jobs")["jobs"] if job["id"] in reports]

    def has_printed_epoch_3():
        outputs = (release.sample / first).glob("runs/*/stdout")
        return any("epoch 3 " in output.read_text() for output in outputs)

    assert start("finished").wait(WAIT_S) == 0
    start("interrupted")
    wait_for(has_printed_epoch_3)
    wait_for(lambda: len(list((release.sample / first).glob("checkpoints/*/"))) == 2)
    jobs = {job["state"]: job for job in regrouped_jobs()}
    release.cut_power()
    assert jobs.keys() == {"finished", "running"}, f"only these jobs were regrouped: {jobs}"
    recorded = {"finished": jobs["finished"], "interrupted": jobs["running"]}
    (release.sample / "jobs.json").write_text(json.dumps(recorded, indent=2) + "\n")
    shutil.rmtree(pauses)
    record_expected(release, "texts.py", TEXT_EPOCHS)
    prune(release, (first,))


def record_expected(release, script, epochs_by_case):
    """Record a script's output and weights under ``python``."""
    expected = write_project(release.sample / "expected", script)
    for case, epochs in epochs_by_case.items():
        with (expected / f"{case}.txt").open("w") as output:
            command = [sys.executable, script, case, str(epochs)]
            subprocess.run(
                command, cwd=expected, env=release.environment, stdout=output, check=True
            )


def write_project(directory, script):
    """Create a directory with a training script and its data, and return it."""
    directory.mkdir()
    shutil.copy(HERE / "programs" / script, directory)
    random = np.random.default_rng(1)
    if script == "texts.py":
        lengths = np.minimum(2 + random.lognormal(2.3, 0.8, 160).astype(int), 60)
        texts = (" ".join(map(str, random.integers(1, 30, length))) for length in lengths)
        (directory / "texts.txt").write_text("\n".join(texts) + "\n")
        return directory
    points = random.normal(size=(200, 4))
    labels = points[:, 0] * points[:, 1] > 0
    np.savetxt(directory / "points.txt", np.column_stack((points, labels)), "%.3f")
    return directory


def digests_of(file):
    """Return the type, shape and SHA-256 of each array in an ``.npz`` file."""
    with np.load(file) as arrays:
        return {
            name: f"{array.dtype} {array.shape} {hashlib.sha256(array.tobytes()).hexdigest()}"
            for name, array in arrays.items()
        }


def prune(release, kept):
    """Keep only the given members, and only the newest checkpoint of each job."""
    for name in {GUEST, *MEMBERS} - set(kept):
        shutil.rmtree(release.sample / name, ignore_errors=True)
    for name in kept:
        for pattern in OMITTED:
            for left_out in (release.sample / name).glob(pattern):
                left_out.unlink()
        for job in (release.sample / name / "checkpoints").glob("*"):
            for older in release.checkpoints(name, job.name)[:-1]:
                shutil.rmtree(older)


def write_digits(directory):
    """Write synthetic digits whose class is determined by a single pixel."""
    directory.mkdir()
    random = np.random.default_rng(1)
    for prefix, count in (("train", 300), ("t10k", 50)):
        labels = (np.arange(count) % 10).astype(np.uint8)
        images = np.zeros((count, 28, 28), np.uint8)
        images[np.arange(count), 4 + 2 * labels, 14] = random.integers(150, 256, count)
        images[:, 2, 14] = random.integers(0, 256, count)
        header = struct.pack(">IIII", 0x803, count, 28, 28)
        (directory / f"{prefix}-images-idx3-ubyte").write_bytes(header + images.tobytes())
        header = struct.pack(">II", 0x801, count)
        (directory / f"{prefix}-labels-idx1-ubyte").write_bytes(header + labels.tobytes())


def write_texts(directory):
    """Write labeled texts, their word vectors, and unlabeled texts."""
    words = {"warm": ("sun", "fire", "tea"), "cold": ("snow", "ice", "wind")}
    lines = [
        f"{label}\t{own[i % 3]} and {own[(i // 3) % 3]}\n"
        for i in range(50)
        for label, own in words.items()
    ]
    (directory / "texts.tsv").write_text("".join(lines))
    (directory / "new.txt").write_text("tea and fire\nice and snow\n")
    vectors = [f"{word} 0.{i} -0.{i}\n" for i, word in enumerate(sum(words.values(), ()), start=1)]
    (directory / "vectors.txt").write_text("".join(vectors))


def free_port():
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return found.getsockname()[1]


def wait_for(condition):
    end = time.monotonic() + WAIT_S
    while True:
        asked = time.monotonic()
        if result := condition():
            return result
        if time.monotonic() > end:
            raise TimeoutError("the condition was not met in time")
        time.sleep(max(1, time.monotonic() - asked))  # commands must not starve a busy host


if __name__ == "__main__":
    main()
