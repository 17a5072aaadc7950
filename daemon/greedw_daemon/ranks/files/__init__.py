"""The start of a rank's command, and a shared disk whose synchronization points are collectives.

Rank 0 uses the user's files, which are the *origin*. Each other rank works in a *mirror*: a private
directory that has those files at their absolute paths.

- ``environment``, ``process_hook``, ``mirror_policy``: the part inside a command's processes.
- ``member``, ``member_command``: the process that runs a rank above 0.
- ``locator``, ``mirror``, ``transfers``: the mirror, which that process keeps.
- ``server``, ``access``, ``outputs``: the origin's part, in the run's supervisor.
- ``records``, ``paths``: the definitions that these parts have in common.
"""
