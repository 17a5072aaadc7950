"""Loads a job's data, program and model, and creates the replica for its kind and mode.

``registry.py`` has the job kinds. ``inference`` loads a trained model outside a job.
"""
