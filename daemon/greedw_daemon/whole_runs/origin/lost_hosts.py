"""The advice for a run whose host is silent or lost.

A run never continues from its copy by itself, because only its user knows whether the copied files
belong together. ``resume`` is no remedy either: it would start from the submitted files.
"""

import asyncio
import os
import re
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from greedw_daemon.cluster.state_files import Reserve, read_file, remove_tree
from greedw_daemon.system.terminal_text import single_line
from greedw_daemon.whole_runs.context import WholeRunContext
from greedw_daemon.whole_runs.directories import SentFiles, read_command
from greedw_daemon.whole_runs.file_rewriting import rewrite
from greedw_daemon.whole_runs.origin.run_view import (
    extend_output_log,
    known_secrets,
    restart_command,
)
from greedw_daemon.whole_runs.path_lists import PathState
from greedw_p2p.cluster.whole_runs.records import Ending, Goal
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.config import is_secondary_name
from greedw_p2p.errors import GreedwError
from greedw_p2p.ids import NodeId
from greedw_p2p.record import unpack

_HOST_ROOT: Final = re.compile(
    r"(?<![\w.@+-])/[\w/.@+-]{0,300}?/projects/copy-[0-9a-f]{12}/files(?=/)"
)
_MINUTES_SHOWN_MAX: Final = 120
_COPY: Final = "cp", "-R", "--backup=numbered", "--preserve=timestamps"
"""The user's earlier files stay as backups, and a script may choose its checkpoint by time."""


def is_host_silent(run: SentRun, context: WholeRunContext) -> bool:
    """Return whether a run depends on another node that does not respond."""
    if run.host is None or run.host == context.me.node:
        return False
    return run.is_on_host and not context.is_responding(run.host)


def silent_host_wait(run: SentRun, context: WholeRunContext) -> str:
    """Return the wait of a run whose host does not respond."""
    purpose = ", to stop it" if run.order.goal is Goal.STOP else ""
    parts = [f"{run.host_name}, which is not connected{purpose}."]
    files = SentFiles.of(context.state_dir, run)
    with suppress(OSError, GreedwError):
        if files.restart.exists():
            # Only the eviction gives the copied text files this machine's paths.
            parts += _advice(files, run, "", "ago")[:1]
            parts.append(f"After an eviction, `greedw jobs {run.id}` says how to continue.")
    if run.order.goal is not Goal.STOP:
        parts += _job_advice(files, run)
    parts.append("After a reboot without systemd, `greedw up HOST` starts its daemon.")
    if context.has_quorum():
        parts.append(f"If that machine is gone for good: greedw evict {run.host}")
    else:
        parts.append(
            "The cluster has no quorum. Only if all its missing machines are gone for good: "
            f"greedw recover --force --yes && greedw evict {run.host}"
        )
    return " ".join(parts)


async def record_loss(
    before: SentRun, after: SentRun, evicted: Collection[NodeId], context: WholeRunContext
) -> None:
    """Write the receipt of an attempt that this step ends without its results."""
    has_ended = after.phase is SentPhase.ENDED or after.order.attempt != before.order.attempt
    if not has_ended or before.phase is SentPhase.DELIVERING or after.has_ended_on_host:
        return
    files = SentFiles.of(context.state_dir, before)
    is_stopped = after.outcome is not None and after.outcome.ending is Ending.STOPPED
    is_evicted = before.host in evicted or before.choice.named in evicted
    if files.view.exists() or (is_evicted and not is_stopped):
        secrets = await known_secrets(before, context)
        with suppress(OSError, GreedwError):  # the run must end nevertheless
            await asyncio.to_thread(_write_loss, files, after, secrets)


def _write_loss(files: SentFiles, run: SentRun, secrets: Mapping[str, str]) -> None:
    remove_tree(files.incoming)
    with suppress(OSError, GreedwError):  # the disk may be full
        extend_output_log(files, is_final=True)
        _remove_host_paths(files)
    restart = os.fsdecode(read_file(files.restart) or b"")
    restart = restart or restart_command(files.state_dir, run.order.submission, secrets)
    lines = _advice(files, run, restart, "before the run was given up")
    if run.phase is not SentPhase.ENDED:
        lines[-1] = "The new start has only the submitted files."
    lines[:0] = _job_advice(files, run)
    files.path.mkdir(exist_ok=True)
    Reserve(files.state_dir).write_file(files.loss, os.fsencode("\n".join(lines)))


def _advice(files: SentFiles, run: SentRun, restart: str, relative_to: str) -> list[str]:
    """Describe the run's newest copy. The last line has the command that continues from it."""
    attempts = [files, *reversed(files.earlier())]
    source = next((one for one in attempts if one.newest.exists() or one.receipt.exists()), files)
    lines: list[str] = []
    if (packed := read_file(source.newest)) is None or not source.view.exists():
        where = f", and its output is in {_shown(files)}" if files.view.exists() else ""
        lines.append(f"No checkpoint of this start has been copied{where}.")
        return [*lines, single_line(f"To start it on another machine: {restart}")]
    newest = unpack(packed, PathState)
    lines.append(
        f"The copy of its files is in {_shown(source)}. Its newest checkpoint or result is "
        f"{newest.name}, written {_age(newest.modified_ns)} {relative_to}."
    )
    if (outside := source.outside_copy.absolute()).exists():
        lines.append(f"First copy the files that you need from {outside} to their places.")
    if source.copy.exists():
        project = os.fsdecode(read_command(files.state_dir, run.order.submission).project)
        # The user may delete the link. cp would create a project that has been moved.
        copy = " ".join(map(shell_word, [*_COPY, f"{source.copy.absolute()}/.", os.curdir]))
        restart = f"cd {shell_word(project)} && {copy} && {restart}"
    lines.append(f"To continue on another machine, if the script loads its checkpoint: {restart}")
    return list(map(single_line, lines))


def _job_advice(files: SentFiles, run: SentRun) -> list[str]:
    """Say what remains of a shared training whose script is out of reach."""
    training = None
    with suppress(OSError, GreedwError):
        if run.order.submission.is_shared and run.started_s:
            training = read_command(files.state_dir, run.order.submission).training
    if training is None or training.ranks is not None:
        return []
    first, *named = training.machines
    if not (others := [name for name in named if not is_secondary_name(name)]):
        return []
    text = (
        f"The script cannot continue without {first}. If its job had started, the other machines "
        f"finish that while they have a quorum, and `greedw export {run.id}` on {others[0]} writes "
        "its weights."
    )
    return [text]


def _shown(files: SentFiles) -> str:
    return files.read_link() or str(files.view.absolute())


def _age(modified_ns: int) -> str:
    minutes = max(time.time_ns() - modified_ns, 0) // (60 * 10**9)
    if minutes > _MINUTES_SHOWN_MAX:
        return f"{minutes // 60:,} h"
    return f"{minutes} min" if minutes else "less than 1 min"


def _remove_host_paths(files: SentFiles) -> None:
    """Give text files the user's paths, as a host does for results."""
    for top in (files.copy, files.outside_copy):
        for path in top.rglob("*"):
            translate = partial(_HOST_ROOT.sub, "")
            rewrite(bytes(path), translate, ["/projects/copy-"], files.path, is_durable=False)
