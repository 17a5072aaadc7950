"""PyTorch training.

- ``model``: calls of the loss, and the dry run that finds the tensors that it trains or writes.
- ``state``: the parameters, buffers, gradient sums and optimizer state on the device.
- ``export``: model files for other tools.
- ``training``: optimizer steps, and the replica for each execution mode.
"""
