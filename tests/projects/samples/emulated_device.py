"""Makes a tiny model as slow as a real one, without using the CPU.

A job takes over only if the remaining steps outlast its start, so one layer sleeps for each
training sample. Ranks start together and need no delay. They have no audit, so they print their
number of samples instead.
"""

import os
import sys
import time
from functools import cache, wraps

from greedw_p2p.compute.import_hooks import after_import

SAMPLE_S = 0.3
REPORTED_SAMPLES = 160
"""The interval of the printed counts. A daemon's log would drop the lines of every step."""


@cache  # Python reads the .pth files of a virtual environment twice
def install(layer):
    """Change a layer's class when its module is imported."""
    module_name, _, name = layer.rpartition(".")
    after_import(module_name, lambda module: emulate(getattr(module, name)))


def emulate(layer):
    forward = layer.forward
    samples = 0

    @wraps(forward)
    def emulated_forward(self, batch, *args, **kwargs):
        nonlocal samples
        if self.training and "RANK" in os.environ:
            samples += len(batch)
            if samples % REPORTED_SAMPLES < len(batch):
                sys.stderr.write(f"emulated device: {samples} samples\n")
        elif self.training:
            time.sleep(SAMPLE_S * len(batch))
        return forward(self, batch, *args, **kwargs)

    layer.forward = emulated_forward
