"""Job environments: cached virtual environments with the packages that a program needs.

A job environment is an overlay on the *base*, the interpreter for programs. It holds only the
packages that the base lacks or has in another version, and imports all others from the base,
including greedw and the machine's own PyTorch. The base is never modified.

``client`` runs ``builder`` in a process of the base, which uses ``cache`` and ``installer``.
"""
