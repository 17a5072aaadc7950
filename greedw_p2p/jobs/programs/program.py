"""The one module that a running script of version 0.3.0 may import after a newer one is installed.

The script does so when it opens a provisional checkpoint. Its other modules are the old ones, so
this file must stay at this path and import none of them.
"""


def state_arrays(_spec: object) -> tuple[()]:
    """Return no arrays: the caller verifies a script's checkpoint by its checksum."""
    return ()
