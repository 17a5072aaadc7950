"""The ``clean`` call, which lists and removes stored files while the node is running."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from greedw_daemon.cleaning.inventory import StorageInventory
from greedw_daemon.cleaning.stored_item import StoredItem
from greedw_daemon.store.entries import ALL_STEPS
from greedw_p2p.config import Member
from greedw_p2p.ids import JobId
from greedw_p2p.wire.messages import StatesReleased

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

PEER_TIMEOUT_S: Final = 8.0
"""Time after which a member that has not answered counts as having no checkpoints."""

FLUSH_TIMEOUT_S: Final = 2.0
"""Longest wait for buffered results. A running job with short rounds keeps adding new ones."""


async def clean(runtime: "NodeRuntime", names: Collection[str]) -> list[StoredItem]:
    """Remove the named items and return the others; raises as ``StorageInventory.remove``."""
    if names:
        # A later write would recreate the files of a job that has just ended.
        with suppress(TimeoutError):
            await asyncio.wait_for(runtime.flush_results(), FLUSH_TIMEOUT_S)
    members, loop = runtime.mesh.members(), asyncio.get_running_loop()
    sources = runtime.store, runtime.active_jobs(), [member.node for member in members]

    def release(job: str) -> None:
        loop.call_soon_threadsafe(runtime.release_states, StatesReleased(JobId(job), ALL_STEPS))

    if names:
        await asyncio.to_thread(lambda: StorageInventory(*sources).remove(names, release))
        await runtime.whole_runs.notice_removals()
    items = await asyncio.to_thread(lambda: StorageInventory(*sources).items())

    async def find_copies(member: Member) -> None:
        rounds = await runtime.store.checkpoint_rounds_of(member.node)
        for item in items:
            if (
                item.checkpoint_round is not None
                and rounds.get(item.name, -1) >= item.checkpoint_round
            ):
                item.copies = sorted((*item.copies, member.name))

    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*map(find_copies, members)), PEER_TIMEOUT_S)
    return items
