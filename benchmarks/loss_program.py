"""A workload of ``loss_workloads.py`` as a program for ``greedw train``.

The program's argument is the workload's name.
"""

import sys

from loss_workloads import WORKLOADS

_workload = WORKLOADS[sys.argv[1]]
model, data, loss = _workload.load().model, _workload.load().data, _workload.slowed_loss()
