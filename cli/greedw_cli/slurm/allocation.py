"""A task's place in its Slurm job, as the environment describes it."""

import os
import re
import sys
from dataclasses import dataclass
from typing import Final, NoReturn, Self

from greedw_cli.console import print_stderr
from greedw_daemon.configuration.secondary_role import SINGLE_NODE
from greedw_p2p.errors import DaemonError

JOB_VARIABLE: Final = "SLURM_JOB_ID"

_SPECIAL_STEPS_MIN: Final = 0xFFFFFFF0
"""Lowest id of the steps that run a batch script or the shell of ``salloc``."""

_RANK_VARIABLE: Final = re.compile(
    r"SLURM_(NTASKS(_PER_NODE)?|NPROCS|PROCID|LOCALID|NODEID)|(PMIX?|OMPI|MV2_COMM)_\w+"
    r"|(LOCAL_|NODE_)?RANK|(LOCAL_)?WORLD_SIZE"
)
"""Variables that make Lightning or accelerate start distributed training or requeue the job."""

_GPUS_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True, slots=True)
class Task:
    """One process that ``srun`` has started.

    ``rank`` counts within the step, and ``local_rank`` within the node. ``restarts`` is the number
    of times that the job was requeued. ``launcher`` is the address of the machine of ``srun``.
    """

    job: int
    restarts: int
    step: int
    rank: int
    tasks: int
    local_rank: int
    local_tasks: int
    node: str
    nodes: int
    cpus: int
    launcher: str

    @classmethod
    def from_environment(cls) -> Self | None:
        """Return this process's task; None in a batch script or in an interactive shell.

        Raises:
            DaemonError: a variable of Slurm is missing or invalid.
        """
        step = _number("SLURM_STEP_ID", _SPECIAL_STEPS_MIN)
        is_in_shell = "SLURM_PTY_PORT" in os.environ and _number("SLURM_TASK_PID") != os.getpid()
        if step >= _SPECIAL_STEPS_MIN or is_in_shell:
            return None
        local_tasks = os.environ.get("SLURM_GTIDS", "").count(",") + 1
        return cls(
            job=_number(JOB_VARIABLE),
            restarts=_number("SLURM_RESTART_COUNT", 0),
            step=step,
            rank=_number("SLURM_PROCID"),
            tasks=_number("SLURM_STEP_NUM_TASKS"),
            local_rank=_number("SLURM_LOCALID"),
            local_tasks=local_tasks,
            node=os.environ.get("SLURMD_NODENAME") or os.uname().nodename,
            nodes=_number("SLURM_STEP_NUM_NODES"),
            cpus=_number("SLURM_CPUS_PER_TASK", _number("SLURM_CPUS_ON_NODE") // local_tasks) or 1,
            launcher=os.environ.get("SLURM_LAUNCH_NODE_IPADDR", ""),
        )

    @property
    def name(self) -> str:
        """The name of the task's daemon, such as ``gpu07.3`` for task 3."""
        return f"{self.node}.{self.rank}"

    def isolate_environment(self) -> None:
        """Make this process's environment that of a single process with at most one GPU."""
        for name in filter(_RANK_VARIABLE.fullmatch, list(os.environ)):
            del os.environ[name]
        os.environ.update(SINGLE_NODE)
        gpus = os.environ.get(_GPUS_VARIABLE, "").split(",")
        if len(gpus) > 1:
            os.environ[_GPUS_VARIABLE] = gpus[self.local_rank % len(gpus)]
        if len(gpus) > self.local_tasks and not self.local_rank:
            print_stderr(
                f"warning: each task uses one GPU, so {self.node} uses {self.local_tasks} of "
                f"{len(gpus)}. To use all: --ntasks-per-node={len(gpus)}"
            )


def run_with_srun() -> NoReturn:
    """Replace this process with ``srun``, which runs the same command in each task of the job.

    Raises:
        DaemonError: ``srun`` cannot be started.
    """
    # Without --overlap, the step would wait for the CPUs of an interactive shell.
    # The other options let the step continue after a node or a task has failed.
    options = ["--overlap", "--no-kill", "--kill-on-bad-exit=0"]
    command = ["srun", *options, sys.executable, "-P", "-m", "greedw_cli", *sys.argv[1:]]
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        raise DaemonError(
            f"this is a Slurm job, but srun cannot be started: {error.strerror}",
            hint="start the command with srun outside the container, or add srun to PATH",
        ) from error


def _number(name: str, default: int | None = None) -> int:
    text = os.environ.get(name)
    if text is None and default is not None:
        return default
    if text is None or not text.isdecimal():
        raise DaemonError(
            f"Slurm's variable {name} is {'not set' if text is None else 'not a number'}",
            hint=f"start the command with srun. To run outside Slurm, unset {JOB_VARIABLE}",
        )
    return int(text)
