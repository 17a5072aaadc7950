"""Describes a script as a job, to open it in a new process. It needs PyTorch."""

import gc
import multiprocessing

import msgspec

from greedw_p2p.compute.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.record import pack
from greedw_p2p.scripts.member.script_thread import ScriptThread
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary, ScriptLaunch
from tests.scripts.conftest import WAIT_S


def submit(path, script, options):
    """Write the files that describe a script, and return the options of its job."""
    settings = LaunchSettings(tuple(map(str.encode, ["out", *options])))
    path.with_name(LAUNCH_FILE).write_bytes(pack(settings))
    settings.enter(path)
    launch = ScriptLaunch(script.encode(), b".", 1, None)
    recipe = ScriptThread(launch, path.parent).start()
    path.write_bytes(pack(msgspec.structs.replace(launch, recipe_summary=RecipeSummary.of(recipe))))
    batch = recipe.orders.batch_size * recipe.settings.accumulate
    return {"steps": recipe.settings.steps, "batch": batch, "micro_batch": 8}


def in_new_process(function, *arguments):
    gc.freeze()  # or each collection in the fork would scan and copy the libraries
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(function, arguments).get(WAIT_S)
