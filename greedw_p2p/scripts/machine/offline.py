"""The variables that keep a repetition of a script from reporting to trackers or opening plots."""

from typing import Final

OFFLINE_VARIABLES: Final = {
    "CLEARML_OFFLINE_MODE": "1",
    "COMET_START_ONLINE": "0",
    "MPLBACKEND": "agg",
    "NEPTUNE_MODE": "debug",
    "TQDM_DISABLE": "1",
    "WANDB_MODE": "disabled",
}
