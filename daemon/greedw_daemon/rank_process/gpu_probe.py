"""Asks a job's PyTorch whether it can use the GPU that the driver reports.

The daemon starts ``python -m greedw_daemon.rank_process.gpu_probe`` with the job's interpreter. Its
output has a line such as ``device: cpu (PyTorch has no CUDA support)``, unless PyTorch is missing.
"""

import sys
from importlib.util import find_spec

from greedw_p2p.programs.host import ProgramHost


def _describe_device() -> str:
    from greedw_p2p.pytorch.devices import select_device  # noqa: PLC0415 - PyTorch may be missing

    host = ProgramHost("auto", warn=lambda _: None)
    select_device(host)
    return host.device_description


if __name__ == "__main__" and find_spec("torch"):
    sys.stdout.write(f"\ndevice: {_describe_device()}\n")
