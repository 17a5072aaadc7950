"""The interfaces of a job's computation, and the job kinds that need no user code.

- ``built_in``: training of the models that ship with greedw.
- ``formats``: the number formats of the reduced vector, which all replicas use.
- ``local_sgd``: local SGD for any model.
"""
