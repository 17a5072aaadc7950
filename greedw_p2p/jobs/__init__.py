"""Job definitions: state, work units, and how partial sums are computed and applied.

- ``built_in``: training and inference for the models that ship with greedw.
- ``programs``: training and inference for user programs.
- ``wrappers``: wrappers for any training job (exact sums, int8 quantization, local SGD).
"""
