"""The part of ``greedw run --ranks`` inside each Python process of a rank's command."""

import os
import sys
import traceback
from functools import partial
from pathlib import Path

from greedw_cli.scripts.rank_process.distributed import hooks
from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_cli.scripts.rank_process.files.lock_functions import LockFunctions
from greedw_cli.scripts.rank_process.files.mirror_policy import MirrorPolicy
from greedw_cli.scripts.rank_start.environment import HOOK_MODULE, SETTINGS_FILE, read_settings
from greedw_daemon.runs.hook_variables import pass_to_children, take_execution
from greedw_daemon.system.patch_table import publish_patches
from greedw_daemon.worker.process.script_isolation import keep_own_gpu
from greedw_p2p.compute.import_hooks import after_import
from greedw_p2p.compute.interception import interceptor


def install() -> None:
    """Prepare this process. Python would only print an exception, and run without the hooks."""
    if (scratch := take_execution()) is None or not (scratch / SETTINGS_FILE).exists():
        return
    try:
        _start(scratch)
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)


def _start(scratch: Path) -> None:
    settings = read_settings(scratch)
    disk, rank = DiskClient(scratch, settings), settings.rank.rank
    publish_patches()
    pass_to_children(scratch, HOOK_MODULE)
    keep_own_gpu(settings.gpu_variables)
    defaults = os.fsdecode(settings.accelerate_defaults)
    parent = None
    if settings.launches is not None:
        from greedw_cli.scripts.rank_process.launching.parent import LaunchingProcess  # noqa: PLC0415
        from greedw_cli.scripts.rank_process.launching.spawning import adapt_spawn  # noqa: PLC0415

        parent = LaunchingProcess(scratch, settings, disk)
        parent.install()
        after_import("torch.multiprocessing", partial(adapt_spawn, parent))
    before = (parent or disk).before_collective
    hooks.install(settings.rank, before, disk.after_collective, defaults, parent)
    if settings.rank.world_size == 1:
        return
    interceptor.add(MirrorPolicy(disk, settings.modules if rank else {}))
    LockFunctions(disk, rank).install()
    sys.addaudithook(disk.on_event)
    if rank:
        sys.path.extend(map(os.fsdecode, settings.import_path))
