"""The interfaces of a user's program and of its model, without any framework.

``program.py`` is the interface that scripts and programs share, and ``model_backend.py`` that of a
model in its framework. ``rounds`` runs a program on the samples of a job.
"""
