"""Run the slow tests that concern the paths changed since a commit.

    python -m tests.affected COMMIT [--list]

Uncommitted and untracked files count as changed. The tests of ``.ci/run`` are left out.
"""

import argparse
import os
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parent.parent
EVERYTHING = "*"

# Each group is a list of patterns below tests/.
CLUSTER = (
    "cluster/executor cluster/log cluster/membership cluster/node description links plan"
    " reduction simulation wire"
    " shell/test_fa*.py shell/test_training*.py"
)
DAEMON = "daemon/test_*.py daemon/configuration daemon/process daemon/system"
MEMBERS = f"{DAEMON} shell/test_members.py shell/test_hosts.py shell/test_behind_routers.py"
JOBS = (
    "compute/jobs compute/models compute/test_*.py data kernels daemon/jobs daemon/worker"
    " shell stored"
)
PROGRAMS = (
    "compute/programs daemon/programs cli/diagnosis shell/test_*program*.py"
    " shell/test_pytorch_results.py shell/test_own_optimizers.py shell/test_steps_and_metrics.py"
)
SCRIPTS = (
    "scripts cli/scripts description compute/pytorch runs slurm stored/test_stored_runs.py"
    " stored/test_stored_texts.py"
    " stored/test_stored_hand_over.py whole_runs/test_*training*.py whole_runs/test_device_owner.py"
)
RANKS = (
    "ranks runs/test_run_contract.py runs/test_privacy.py runs/test_late_members.py"
    " stored/test_stored_ranks.py"
    " whole_runs/test_shared_training.py whole_runs/test_device_owner.py"
)
WHOLE_RUNS = (
    "whole_runs daemon/programs runs/test_run_contract.py stored/test_stored_whole_runs.py"
    " shell/test_upgrades.py runs/test_privacy.py"
)
SETUP = "daemon/upgrading shell/test_up*.py shell/test_ssh_setup.py"
RESULTS = "stored runs shell/test_resume.py shell/test_*checkpoints.py shell/test_*results.py"
COMMANDS = (
    "cli shell/test_monitoring.py shell/test_web.py shell/test_web_changes.py"
    " ranks/test_monitoring.py"
    " whole_runs/test_watching.py"
)
LAB = (
    "benchmarks daemon/emulation daemon/harness shell/test_bench*.py shell/test_demo.py"
    " shell/test_lab.py"
)
CORE = f"{CLUSTER} {MEMBERS} {RANKS} daemon/data_plane stored"

TESTS_OF = {
    "greedw_p2p": {
        "config.py description ids.py limits.py links plan record.py reduction": [CORE],
        "cluster/executor cluster/log cluster/membership cluster/node": [CORE],
        "wire": [CORE, WHOLE_RUNS],
        "cluster/log/hand_over.py wire/pending_messages.py": [CORE, SCRIPTS],
        "cluster/node/scheduling/device_release.py": [CORE, WHOLE_RUNS],
        "testing": [
            "links cluster/node reduction simulation cli/experiments",
            "daemon/harness/test_manual.py",
        ],
        "plan/explain": ["plan/explain", COMMANDS],
        "cluster/ranks": [RANKS, "simulation"],
        "cluster/whole_runs": [WHOLE_RUNS, "simulation"],
        "description/passes": [CLUSTER, PROGRAMS, SCRIPTS, "daemon/worker"],
        "cluster/pending": [SCRIPTS, "cluster/pending simulation"],
        "cluster/device_access": [
            WHOLE_RUNS,
            SCRIPTS,
            RANKS,
            "cluster/device_access daemon/jobs cluster/node simulation",
        ],
        "data": [JOBS, WHOLE_RUNS, "limits"],
        "compute/jobs compute/models compute/optim kernels": [JOBS],
        "compute/analysis compute/program_errors.py compute/programs compute/pytorch loading": [
            PROGRAMS,
            SCRIPTS,
        ],
        "scripts compute/notebook_cells.py": [SCRIPTS],
        "compute/import_hooks.py compute/interception": [
            "compute/interception",
            PROGRAMS,
            SCRIPTS,
            RANKS,
        ],
        "compute/shipping": [
            PROGRAMS,
            SCRIPTS,
            RANKS,
            WHOLE_RUNS,
            "daemon/jobs daemon/worker limits",
        ],
        "loading/inference compute/snapshot.py": [RESULTS, PROGRAMS, "limits"],
        "cluster/invitation.py": [MEMBERS, SETUP, "cluster/test_invitation.py"],
    },
    "daemon/greedw_daemon": {
        "data_plane": [CLUSTER, RANKS, "daemon/data_plane"],
        "cluster configuration network security": [MEMBERS, SETUP, CLUSTER],
        "jobs worker": [JOBS, PROGRAMS, SCRIPTS, RANKS, WHOLE_RUNS],
        "datasets programs store": [
            PROGRAMS,
            SCRIPTS,
            RANKS,
            WHOLE_RUNS,
            "daemon/jobs daemon/store shell/test_data_transfer.py",
        ],
        "checkpoints history old_records.py": [RESULTS, DAEMON, "limits shell/test_clean.py"],
        "cleaning": [RESULTS, WHOLE_RUNS, DAEMON, "daemon/store shell/test_clean.py"],
        "runs": [SCRIPTS, RANKS, WHOLE_RUNS],
        "whole_runs": [WHOLE_RUNS],
        "ranks": [RANKS],
        "events monitoring": [COMMANDS],
        "trial.py upgrading": [SETUP, "test_public_names.py"],
        "emulation": [LAB],
    },
    "cli": {"greedw": [SCRIPTS]},
    "cli/greedw_cli": {
        "scripts": [SCRIPTS, RANKS, WHOLE_RUNS],
        "slurm": ["slurm"],
        "cluster machine setup": [MEMBERS, SETUP, "cli"],
        "diagnosis observation web": [COMMANDS],
        "experiments measuring": [LAB, "cli"],
        "files models": [RESULTS, PROGRAMS, "cli"],
        "jobs": [JOBS, SCRIPTS, RANKS, WHOLE_RUNS, "cli"],
    },
    ".": {
        "benchmarks": ["benchmarks"],
        "examples": [PROGRAMS, "scripts/test_example_scripts.py shell/test_ssh_setup.py"],
        "systemd": ["daemon/test_sandbox.py", SETUP],
        "README.md docs/tutorial.md": ["shell/test_ssh_setup.py"],
        "docs/harness.md": ["daemon/harness/test_manual.py"],
        ".ci .gitignore CHANGELOG.md CONTRIBUTING.md LICENSE Makefile SECURITY.md docs": [],
        ".github .pre-commit-config.yaml": [],
    },
}
"""The groups of tests for the entries of a directory. Any other path selects all tests."""

RULES = {
    PurePosixPath(directory, name): " ".join(groups).split()
    for directory, entries in TESTS_OF.items()
    for names, groups in entries.items()
    for name in names.split()
}


def patterns_for(path: PurePosixPath) -> list[str]:
    """Return the patterns below ``tests/`` that a changed path selects."""
    match path.parts:
        case ("tests", *_, name) if name.startswith("test_"):
            return [str(path.relative_to("tests"))]
        case ("tests", "support", package, _, *_):
            return users_of(f"support.{package}")
        case ("tests", directory, _, *_) if directory != "support":
            return [directory, *users_of(directory)]
    rules = (RULES[prefix] for prefix in (path, *path.parents) if prefix in RULES)
    return next(rules, [EVERYTHING])


def users_of(package: str) -> list[str]:
    """Return the entries of ``tests/`` that import a package, directly or through ``support``."""
    tests = ROOT / "tests"
    sources = {file.relative_to(tests): file.read_bytes() for file in tests.rglob("*.py")}
    users = set()
    modules = [package]
    for module in modules:  # grows while it is read
        name = re.compile(re.escape(f"tests.{module}").encode() + rb"\b")
        for file in (file for file, source in sources.items() if name.search(source)):
            if file.parts[0] != "support":
                users.add(file.parts[0])
            elif (importer := ".".join(file.with_suffix("").parts)) not in modules:
                modules.append(importer)
    return sorted(users)


def affected_files(changed: Iterable[str]) -> list[str]:
    """Return the existing test files that concern the changed paths."""
    patterns = {pattern for path in changed for pattern in patterns_for(PurePosixPath(path))}
    found: set[Path] = set()
    for pattern in patterns:
        for path in (ROOT / "tests").glob(pattern):
            found.update(path.rglob("test_*.py") if path.is_dir() else [path])
    return sorted(str(path.relative_to(ROOT)) for path in found if path.match("test_*.py"))


def changed_since(commit: str) -> list[str]:
    """Return the paths that differ from a commit, with both names of a moved file."""
    paths = []
    for arguments in (
        ["diff", "-z", "--name-only", "--no-renames", "--end-of-options", commit, "--"],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    ):
        done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=False)
        if done.returncode:
            sys.exit(f"error: git cannot list the changes since {commit!r}")
        paths += filter(None, os.fsdecode(done.stdout).split("\0"))
    return paths


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit")
    parser.add_argument("--list", action="store_true", help="only print the test files")
    options = parser.parse_args()
    files = affected_files(changed_since(options.commit))
    if options.list:
        sys.stdout.writelines(f"{file}\n" for file in files)
        return 0
    if not files:
        sys.stdout.write(f"No slow test concerns the changes since {options.commit}.\n")
        return 0
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.resumption", "-n3"]
    command += ["-m", "slow and not boundary", *files]
    code = subprocess.run(command, cwd=ROOT, check=False).returncode
    return 0 if code == 5 else code  # 5: these files have no further slow tests


if __name__ == "__main__":
    sys.exit(main())
