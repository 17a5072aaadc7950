"""Create the sample in whole-runs/: ``python -m tests.stored.make_whole_runs COMMIT VERSION``."""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from .fixed_location import LOCATION, mounted
from .make import HERE, MEMBERS, create, prune, wait_for

ORIGIN, HOST = MEMBERS[:2]
EARLIER_MODEL = "an earlier model\n"
"""The content of a file in the project that the run ``applying`` replaces."""

PHASES = {
    "finished": ("ENDED", None),
    "stopped": ("ENDED", None),
    "failed": ("ENDED", None),
    "stray": ("ENDED", None),
    "released": ("ENDED", "RELEASED"),
    "delivering": ("DELIVERING", None),
    "applying": ("DELIVERING", None),
    "fetching": ("FETCHING", "ENDED"),
    "running": ("RUNNING", "RUNNING"),
    "restarting": ("RUNNING", "RUNNING"),
    "queued": ("QUEUED", "QUEUED"),
    "receiving": ("OFFERED", "RECEIVING"),
    "offered": ("OFFERED", None),
    "unplaced": ("UNPLACED", None),
}
"""The runs in order of submission, with their phases on the origin and in their host's queue."""

_HELD_DAEMON = HERE / "held_daemon.py"
_READ_PHASES = """
import json, pathlib, sys
from greedw_daemon.whole_runs.directories import read_host_queue, read_sent_run, sent_run_ids
origin, host = map(pathlib.Path, sys.argv[1:])
hosted = {a.id.run: a.phase.name for one in (origin, host) for a in read_host_queue(one).attempts}
runs = [read_sent_run(origin, name) for name in sent_run_ids(origin)]
json.dump({
    run.order.submission.command_line.split()[-1]: [run.id, run.phase.name, hosted.get(run.id)]
    for run in runs
}, sys.stdout)
"""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the release's commit, or the absolute path of its source")
    parser.add_argument("name", help="name of the sample: the release's version")
    parser.add_argument("--mounted", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.mounted:
        archive = HERE / "whole-runs" / f"{options.name}.tar.xz"
        create(options.commit, run_whole, LOCATION, archive)
        return
    with tempfile.TemporaryDirectory() as scratch, mounted(Path(scratch)) as enter:
        command = [sys.executable, "-m", __spec__.name, "--mounted", *sys.argv[1:]]
        subprocess.run([*enter, "env", "-C", HERE.parents[1], *command], check=True)


def run_whole(release):
    """Bring one run into each phase, and cut the power."""
    sample, project = release.sample, release.sample / "project"
    (project / "results" / "applying").mkdir(parents=True)
    (project / "results" / "applying" / "model.txt").write_text(EARLIER_MODEL)
    shutil.copy(HERE / "programs" / "whole.py", project)
    release.daemon_program = (_HELD_DAEMON,)
    release.form_pair()
    try:
        ids = {case: submit(release, case) for case in PHASES}
        statuses = {name: release.run_json(name, "status") for name in (ORIGIN, HOST)}
    finally:
        cut_power(release)
    deliver = [release.python, "-P", _HELD_DAEMON, "--deliver", sample / ORIGIN, ids["applying"]]
    subprocess.run(deliver, env=release.environment, check=True)
    assert (project / "greedw-runs" / ids["applying"] / ".plan").exists()
    assert read_phases(release) == {case: [ids[case], *PHASES[case]] for case in PHASES}
    listed = {run["id"]: run for run in statuses[ORIGIN]["runs"]}
    artifact = "artifacts/stray/artifact.txt"
    strays = () if (project / artifact).exists() else (sample / HOST).rglob(artifact)
    recorded = {
        "listening": {name: status["listening"] for name, status in statuses.items()},
        "runs": {case: listed[run] for case, run in ids.items()},
        "stray_files": [str(path.relative_to(sample)) for path in strays],
    }
    (sample / "runs.json").write_text(json.dumps(recorded, indent=2) + "\n")
    prune(release, (ORIGIN, HOST))


def submit(release, case):
    """Start a run, and return its id when it has reached its phases."""
    # An archive rounds the times of files, and a host would take that for the command's work.
    for path in (release.sample / "project").rglob("*"):
        os.utime(path, (int(path.stat().st_mtime),) * 2)
    options = ("--on", ORIGIN, "--max-restarts", 1) if case == "restarting" else ("--on", HOST)
    release.start_script(ORIGIN, *options, "--detach", "whole.py", case)
    run, *_ = wait_for(lambda: read_phases(release).get(case))
    if case in {"stopped", "running", "restarting", "fetching"}:
        outputs = release.sample / ORIGIN / "sent" / run
        wait_for(lambda: any("start 1" in file.read_text() for file in outputs.glob("*/stdout")))
    if case == "stopped":
        release.run(ORIGIN, "stop", run)
    wait_for(lambda: read_phases(release)[case] == [run, *PHASES[case]])
    return run


def read_phases(release):
    """Return each case's id and its two phases, as the release reads them from the disk."""
    command = [release.python, "-P", "-c", _READ_PHASES, ORIGIN, HOST]
    return json.loads(subprocess.check_output(command, cwd=release.sample, env=release.environment))


def cut_power(release):
    """Also kill the runs' supervisors, which outlive a daemon, before they can record an end."""
    daemons = [psutil.Process(daemon.pid) for daemon in release.daemons.values()]
    children = [child for daemon in daemons for child in daemon.children(recursive=True)]
    for child in children:
        child.suspend()
    release.cut_power()
    for child in reversed(children):
        with contextlib.suppress(psutil.NoSuchProcess):  # it has died with its parent
            child.kill()


if __name__ == "__main__":
    main()
