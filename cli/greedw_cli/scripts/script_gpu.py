"""The one GPU that the user's process of a script sees, as each worker does."""

from collections.abc import Mapping
from pathlib import Path

from greedw_cli.console import print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.gpus import GPUS_VARIABLE, isolate_gpu, visible_gpus
from greedw_p2p.errors import DaemonError


def with_one_gpu(environment: Mapping[str, str], state_dir: Path) -> dict[str, str]:
    """Limit an environment to the first GPU that it lists, or else to the daemon's; with a note."""
    gpus = visible_gpus(environment)
    if len(gpus) <= 1:
        return dict(environment)
    gpu = (GPUS_VARIABLE not in environment and _daemon_gpu(state_dir)) or gpus[0]
    print_stderr(
        f"note: the script sees one of {len(gpus)} GPUs ({GPUS_VARIABLE}={gpu}), and the cluster "
        f"shares each of its batches. Under python, a batch size per device would count "
        f"{len(gpus)} times."
    )
    return {**environment, GPUS_VARIABLE: gpu}


def _daemon_gpu(state_dir: Path) -> str | None:
    client = ControlClient(state_dir, CALL_TIMEOUT_S, starting_s=0)
    try:
        variables = client.send(calls.GetEnvironment()).variables
        device = client.send(calls.GetSettings()).settings["device"]["value"]
    except DaemonError:  # the script reports that when it submits its job
        return None
    return next(iter(visible_gpus(variables | isolate_gpu(str(device), variables)[1])), None)
