"""The environment variables of a rank's command.

Scripts use ``LOCAL_RANK`` both to choose one process per disk and as the index of their GPU. The
ranks share one disk, so a rank without a GPU gets the variables of a single machine. A rank with a
GPU sees only that one, at index 0, so it gets the variables of a machine of its own. For such
ranks, ``frameworks`` corrects the choice of one process per disk, and the shared disk checks it.
"""

from greedw_daemon.ranks.protocol import RankSettings


def local_size(settings: RankSettings) -> int:
    """Return the number of ranks that appear to run on this rank's machine."""
    return settings.world_size if settings.is_cpu_only else 1


def local_rank(settings: RankSettings) -> int:
    """Return the rank's number among those that appear to run on its machine."""
    return settings.rank % local_size(settings)


def rank_variables(settings: RankSettings) -> dict[str, str]:
    """Return torchrun's variables.

    ``frameworks`` configures Accelerate and Lightning, because their settings depend on the
    script's arguments and on the devices that its PyTorch finds.
    """
    size = local_size(settings)
    return {
        **dict.fromkeys(("RANK", "ROLE_RANK"), str(settings.rank)),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), str(settings.world_size)),
        "LOCAL_RANK": str(local_rank(settings)),
        "LOCAL_WORLD_SIZE": str(size),
        "GROUP_RANK": str(settings.rank // size),
        "GROUP_WORLD_SIZE": str(settings.world_size // size),
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",  # scripts read the address, but nothing listens on it
        "MASTER_PORT": "29500",
        "TORCHELASTIC_RUN_ID": settings.run,
        "TORCHELASTIC_RESTART_COUNT": str(settings.restarts),
        "TORCHELASTIC_MAX_RESTARTS": str(settings.restarts_max),
        "TORCH_DIST_INIT_BARRIER": "0",  # it needs a shared store
        **({"CUDA_VISIBLE_DEVICES": ""} if settings.device == "cpu" else {}),
    }
