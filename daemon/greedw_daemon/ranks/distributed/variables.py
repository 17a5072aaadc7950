"""The environment variables of a rank's command."""

from greedw_daemon.ranks.protocol import RankSettings


def rank_variables(settings: RankSettings) -> dict[str, str]:
    """Return torchrun's variables for a rank that is the only process of its node.

    ``frameworks`` configures Accelerate and Lightning, because their settings depend on the
    script's arguments and on the devices that its PyTorch finds.
    """
    ranks = "RANK", "GROUP_RANK", "ROLE_RANK"
    sizes = "WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"
    return {
        **dict.fromkeys(ranks, str(settings.rank)),
        **dict.fromkeys(sizes, str(settings.world_size)),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",  # scripts read the address, but nothing listens on it
        "MASTER_PORT": "29500",
        "TORCHELASTIC_RUN_ID": settings.run,
        "TORCHELASTIC_RESTART_COUNT": str(settings.restarts),
        "TORCHELASTIC_MAX_RESTARTS": str(settings.restarts_max),
        "TORCH_DIST_INIT_BARRIER": "0",  # it needs a shared store
        **({"CUDA_VISIBLE_DEVICES": ""} if settings.device == "cpu" else {}),
    }
