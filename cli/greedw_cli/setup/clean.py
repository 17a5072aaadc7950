"""``greedw clean``: list the files that this machine stores, and remove the chosen ones."""

import fcntl
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer
from rich.table import Table

from greedw_cli import formatting
from greedw_cli.cluster.questions import AssumeYes, can_ask, confirm
from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir
from greedw_cli.waiting import reporting_wait
from greedw_daemon.cleaning.inventory import (
    CACHES,
    SHARED,
    StorageInventory,
    refusal_error,
)
from greedw_daemon.cleaning.stored_item import StoredItem
from greedw_daemon.cluster.lock import LOCK, LockHolder
from greedw_daemon.cluster.state_dir import secondary_directories
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.store.local import LocalStore
from greedw_p2p.config import is_secondary_name
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.sizes import format_size

CLEAN_TIMEOUT_S: Final = 600.0
"""Timeout for measuring or deleting the files, of which there may be millions."""


def clean(
    context: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...",
            show_default=False,
            description=f"A job's id or a unique prefix of it, or '{CACHES}' for all unused files.",
        ),
    ] = None,
    *,
    yes: AssumeYes = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List the files that this machine stores for jobs, or remove some of them.

    Removing the only known copy of a result, or states that a script has not read, needs
    confirmation. The command also works while the daemon is not running.
    """
    directory = chosen_state_dir(context, state_dir).absolute()
    items = _remove_and_list(directory, ())
    if not names and not as_json:
        _print_items(directory, items)
        if not (names := _ask_for_names(items)):
            return
        items = _remove_and_list(directory, ())  # the answer may have taken a long time
    chosen = list({i.name: i for name in names or () for i in _matching(name, items)}.values())
    if losses := [text for item in chosen for text in _losses(item)]:
        confirm("; ".join(losses), "Remove the files anyway?", assume_yes=yes)
    removed = [item.name for item in chosen]
    remaining = _remove_and_list(directory, removed) if removed else items
    freed = max(_total(items) - _total(remaining), 0)
    if as_json:
        listed = msgspec.to_builtins(remaining)
        print_json({"schema": 1, "removed": removed, "freed_bytes": freed, "items": listed})
        return
    print_line(f"Removed {format_size(freed)}." if removed else "There is nothing to remove.")
    for item in chosen:
        if item.has_restart_checkpoint:
            print_line(
                f"The newest checkpoint of {item.name} stays, because the cluster would restart "
                "from it. It can be removed after the next job, or after greedw down."
            )
        elif item.copies:
            print_line(f"The last checkpoint of {item.name} is still on {_holders(item)}.")


def _remove_and_list(directory: Path, names: Sequence[str]) -> list[StoredItem]:
    """Remove items from all nodes of this machine; return the others, with their total sizes."""
    items: dict[str, StoredItem] = {}
    secondaries = secondary_directories(directory)
    for node in (directory, *secondaries):
        stored = _clean_node(node, () if secondaries else names)
        if secondaries and (chosen := [item.name for item in stored if item.name in names]):
            stored = _clean_node(node, chosen)  # a node refuses names that only another one has
        for item in stored:
            if (total := items.setdefault(item.name, item)) is not item:
                total.parts = dict(Counter(total.parts) + Counter(item.parts))
    for item in items.values():  # a copy on this machine is removed too
        item.copies = [name for name in item.copies if not is_secondary_name(name)]
    return list(items.values())


def _clean_node(directory: Path, names: Sequence[str]) -> list[StoredItem]:
    """Remove items and return the others, through the daemon if its node is running."""
    client = ControlClient(directory, CLEAN_TIMEOUT_S)
    with (
        reporting_wait(lambda: "deleting files" if names else "measuring files"),
        ExitStack() as stack,
    ):
        if client.is_running():
            if client.send(calls.GetStatus()).has_cluster:
                return client.send(calls.Clean(tuple(names))).items
        elif os.path.exists(directory / LOCK):
            # The lock keeps a daemon from starting. Recording its holder would need disk space.
            lock = stack.enter_context((directory / LOCK).open("rb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except OSError:
                raise LockHolder.read(lock.fileno(), directory).in_use_error(directory) from None
        elif not any(directory.glob("*")):
            return []
        store = LocalStore(directory)
        if names:
            StorageInventory(store, None).remove(names, release=lambda _job: None)
        return StorageInventory(store, None).items()


def _matching(name: str, items: Sequence[StoredItem]) -> list[StoredItem]:
    """Return the item that a name selects, with a run's later jobs; none for empty caches.

    Raises:
        DaemonError: the name is unknown or ambiguous, or the item is in use.
    """
    found = [item for item in items if item.name == name]
    if name == CACHES:
        return found
    jobs = (item for item in items if item.name not in {CACHES, SHARED})
    found = found or [item for item in jobs if name and item.name.startswith(name)]
    if len(found) != 1:
        matches = formatting.listing([item.name for item in found]) if found else "no stored job"
        hint = "greedw clean lists the names"
        raise DaemonError(f"{name!r} matches {matches}", hint=hint, exit_code=Exit.WRONG_USAGE)
    if found[0].refusal:
        raise refusal_error(found[0].name, found[0].refusal)
    return [*(item for item in items if item.run == found[0].name), *found]


def _losses(item: StoredItem) -> list[str]:
    """Return the consequences of removing an item that the user must confirm."""
    losses: list[str] = []
    if item.is_incomplete:
        losses.append(
            f"the script of {item.name} has not completed, and all members will delete the states "
            "that it needs"
        )
    if "checkpoints" in item.parts and not item.copies:
        losses.append(f"no connected member has the last checkpoint of {item.name}")
    if "weights" in item.parts:
        losses.append(f"no other member has the final weights of {item.name}")
    if "results" in item.parts:
        losses.append(f"the results of {item.name} have not reached its project")
    return losses


def _print_items(directory: Path, items: Sequence[StoredItem]) -> None:
    table = Table(box=None, pad_edge=False)
    table.add_column("name", no_wrap=True)
    table.add_column("size", justify="right", no_wrap=True)
    for heading in ("files", "kept for", "note"):
        table.add_column(heading, overflow="fold")
    for item in items:
        parts = (f"{part.replace('_', ' ')} {format_size(n)}" for part, n in item.parts.items())
        has_copies = item.copies and "weights" not in item.parts
        copies = f"also on {_holders(item)}" if has_copies else "only known copy"
        note = item.refusal or (copies if item.parts.keys() & {"checkpoints", "weights"} else "")
        table.add_row(item.name, format_size(_total([item])), ", ".join(parts), item.kept_for, note)
    if items:
        make_console().print(table)
    print_line(f"Total: {format_size(_total(items))} in {directory}")


def _ask_for_names(items: Sequence[StoredItem]) -> list[str]:
    if all(item.refusal for item in items):
        return []
    if not can_ask():
        print_stderr("Nothing was removed. To remove files: greedw clean NAME...")
        return []
    answer = typer.prompt("Names to remove (Enter for none)", "", show_default=False, err=True)
    return str(answer).replace(",", " ").split()


def _holders(item: StoredItem) -> str:
    return formatting.listing(item.copies)


def _total(items: Sequence[StoredItem]) -> int:
    return sum(sum(item.parts.values()) for item in items)
