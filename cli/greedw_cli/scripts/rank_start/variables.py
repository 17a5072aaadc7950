"""The environment variables of a rank's command.

The ranks share one disk, so they get the variables of a single machine. Scripts also use
``LOCAL_RANK`` as the index of their GPU, which ``device_indices`` maps to the rank's own.
"""

from greedw_daemon.ranks.protocol import RankSettings


def rank_variables(settings: RankSettings) -> dict[str, str]:
    """Return torchrun's variables.

    ``frameworks`` configures Accelerate and Lightning, because their settings depend on the
    script's arguments and on the devices that its PyTorch finds.
    """
    sizes = "WORLD_SIZE", "ROLE_WORLD_SIZE", "LOCAL_WORLD_SIZE"
    return {
        **dict.fromkeys(("RANK", "ROLE_RANK", "LOCAL_RANK"), str(settings.rank)),
        **dict.fromkeys(sizes, str(settings.world_size)),
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",  # scripts read the address, but nothing listens on it
        "MASTER_PORT": "29500",
        "TORCHELASTIC_RUN_ID": settings.run,
        "TORCHELASTIC_RESTART_COUNT": str(settings.restarts),
        "TORCHELASTIC_MAX_RESTARTS": str(settings.restarts_max),
        "TORCH_DIST_INIT_BARRIER": "0",  # it needs a shared store
        **({"CUDA_VISIBLE_DEVICES": ""} if settings.device == "cpu" else {}),
    }
