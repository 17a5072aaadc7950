"""The interfaces of a job's computation, and the job kinds that need no user code.

- ``built_in``: training of the models that ship with greedw.
- ``wrappers``: wrappers for any training job (exact sums, int8 quantization, local SGD).
"""
