"""``torch.distributed`` on the daemon's sums, inside a rank's processes.

These modules do not import PyTorch:

- ``hooks``: the entry point in each of a rank's processes.
- ``frameworks``, ``device_option``: the changes to Accelerate, transformers and Lightning.

These are loaded when the script imports PyTorch:

- ``channel``: the thread that runs collectives in order, and its connection to the daemon.
- ``collectives``: reductions and data movement, expressed as sums.
- ``group``, ``backend``: the process group, and its installation in place of every backend.
- ``usage``: a rank's steps, computing time and memory.
- ``guards``: the detection of separate copies and of sharded state.
"""
