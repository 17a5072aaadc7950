"""Sets up the sample order at a training call, and continues it after a restart."""

import zipfile
import zlib
from collections.abc import Iterable
from functools import partial

from greedw_p2p.compute.programs.host import print_note
from greedw_p2p.compute.programs.seeding import entropy_state, seed_of
from greedw_p2p.compute.pytorch.tensors import torch
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import CheckpointError
from greedw_p2p.record import unpack
from greedw_p2p.scripts.loaders.epoch_reads import SavedReads
from greedw_p2p.scripts.loaders.loader_hooks import LoaderHooks, reading_of
from greedw_p2p.scripts.loaders.loader_layers import base_of
from greedw_p2p.scripts.loaders.order_files import read_order
from greedw_p2p.scripts.loaders.order_record import OrderRecord
from greedw_p2p.scripts.loaders.sampler_watch import Resumption
from greedw_p2p.scripts.objects.side_effects import generator_states
from greedw_p2p.scripts.recipes.recipe import Recipe
from greedw_p2p.scripts.recipes.recipe_summary import RecipeSummary
from greedw_p2p.scripts.restart.checkpoint import RestartCheckpoint
from greedw_p2p.scripts.restart.script_generators import (
    GENERATORS,
    create_generators,
    restore_generators,
)
from greedw_p2p.scripts.restart.worker_copies import WORKER_VALUES
from greedw_p2p.scripts.script_process.order_guard import JOB_ORDER, LOADER_READS, SCRIPT_ORDER
from greedw_p2p.scripts.session import ScriptSession


def observe_loader(
    session: ScriptSession, recipe: Recipe, hooks: LoaderHooks, *, prefetched: int
) -> None:
    """Take the order from the loader of a framework that prefetches this many batches."""
    orders = recipe.orders
    if session.earlier_trainings:  # its jobs must not repeat their orders
        orders.seed = seed_of(orders.seed, zlib.crc32(generator_states())) % 2**62
    default_seed, _ = entropy_state()
    orders.has_known_generators = torch.initial_seed() != default_seed
    hooks.is_prefetching = prefetched > 0
    orders.reading = reading_of(recipe.loader, prefetched)
    orders.observe(hooks.watch, recipe.settings.first_step // recipe.settings.steps_per_epoch)


def resume_loader(
    session: ScriptSession,
    recipe: Recipe,
    *,
    has_jumped: bool,
    other_loaders: Iterable[object] = (),
) -> bool:
    """Continue an earlier process's order, and return whether the loader must open its epoch again.

    Unless the script ``has_jumped`` to a resume point, its set-up repeats a recorded order.
    """
    # Any persistent loader draws its seed again, which shifts later draws such as dropout.
    loaders = base_of(recipe.loader), *other_loaders
    is_persistent = any(getattr(one, "persistent_workers", False) for one in loaders)
    if has_jumped and is_persistent:
        recipe.orders.has_known_generators = False
    if has_jumped and resume_sampler(
        session.restart_checkpoint, recipe, is_persistent=is_persistent
    ):
        return True
    orders = recipe.orders
    summary = session.earlier_summary
    record = unpack(summary, RecipeSummary).order if summary else b""
    if not has_jumped and (record or not summary):
        return False
    # A framework's own checkpoint, and any of version 0.5, leaves only the job's order.
    orders.adopt(record)
    orders.watch.isolate()
    orders.watch.resume_within_epoch(Resumption(partial(orders.start_of, orders.watch.epoch), {}))
    return True


def resume_sampler(
    checkpoint: RestartCheckpoint | None, recipe: Recipe, *, is_persistent: bool = False
) -> bool:
    """Continue a checkpoint's order, and return whether it has one; raises CheckpointError.

    ``is_persistent`` says that the workers of one of the training's loaders serve all epochs.
    """
    if checkpoint is None or not checkpoint.has(SCRIPT_ORDER):
        return False
    of_script, of_job = _read_records(checkpoint)
    record = OrderRecord.decode(of_script)
    if (epoch := record.epoch) is None:
        return False
    orders = recipe.orders
    if checkpoint.has(GENERATORS):
        states = checkpoint.read(GENERATORS)
        create_generators(recipe.search, states)
        orders.watch.on_resume = partial(restore_generators, recipe.search, states)
    if checkpoint.has(WORKER_VALUES):
        orders.watch.saved_worker_values = checkpoint.read(WORKER_VALUES)
    orders.seed = record.seed
    orders.watch.shares_generator = record.shares_generator
    orders.adopt(of_job)
    if epoch.number == orders.watch.epoch:
        orders.watch.resume_within_epoch(Resumption(lambda: epoch, record.script_generators))
        if checkpoint.has(LOADER_READS):
            orders.watch.reads.saved = SavedReads(*checkpoint.read(LOADER_READS))
    else:
        orders.watch.resume_after_epoch(epoch, record.script_generators)
    if checkpoint.has(OWN_STATE):  # a job's steps have drawn other numbers than python's anyway
        _report_new_worker_seeds(recipe, is_persistent=is_persistent)
    return True


def _report_new_worker_seeds(recipe: Recipe, *, is_persistent: bool) -> None:
    """Say so if the loader's new workers cannot continue the generators of the earlier ones."""
    settings = recipe.settings
    has_workers = is_persistent or base_of(recipe.loader).num_workers > 0
    if not has_workers or settings.first_step == settings.steps:
        return
    is_within_epoch = settings.first_step % settings.steps_per_epoch > 0
    if is_persistent:
        remedy = "persistent_workers=False"
    elif is_within_epoch and recipe.orders.watch.reads.saved.seed is None:
        remedy = "num_workers=0"
    else:
        return
    print_note(
        "the loader's workers cannot continue their random numbers after this restart, so "
        f"augmentation and other draws can differ from an uninterrupted run. {remedy} avoids that"
    )


def _read_records(checkpoint: RestartCheckpoint) -> tuple[bytes, bytes]:
    path = checkpoint.path
    try:
        # Only a job that has started from the script's own state can continue it.
        if checkpoint.has(OWN_STATE) and (record := read_order(path / OWN_STATE)):
            return record, record
        return (path / SCRIPT_ORDER).read_bytes(), (path / JOB_ORDER).read_bytes()
    except (OSError, zipfile.BadZipFile) as error:
        raise CheckpointError(
            f"the script cannot be restarted, because the sample order in {path} cannot be read: "
            f"{error}. greedw export still writes the job's weights"
        ) from error
