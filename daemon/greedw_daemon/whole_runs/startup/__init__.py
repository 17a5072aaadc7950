"""The directory that a whole run has on its ``PYTHONPATH``. A module here can hide the user's."""
