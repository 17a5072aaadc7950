"""Asks a job's PyTorch whether it can use the GPU that the driver reports.

The daemon starts ``python -m greedw_daemon.ranks.probes.gpu_probe`` with the job's interpreter. Its
output has a line with ``OBSTACLE_KEY`` and the obstacle, if any, unless PyTorch is missing.
"""

import sys
from importlib.util import find_spec

from greedw_daemon.ranks.protocol import OBSTACLE_KEY

if __name__ == "__main__" and find_spec("torch"):
    from greedw_p2p.compute.pytorch.devices import gpu_obstacle

    sys.stdout.write(f"\n{OBSTACLE_KEY}{gpu_obstacle()}\n")
