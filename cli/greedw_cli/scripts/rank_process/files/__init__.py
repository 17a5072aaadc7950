"""The start of a rank's command, and a shared disk that synchronizes at collectives and locks.

Rank 0 uses the user's files, which are the *origin*. Each other rank works in a *mirror*: a private
directory that has those files at their absolute paths.

- ``environment``, ``process_hook``, ``disk_client``, ``mirror_policy``, ``lock_functions``: the
  part inside a command's processes.
- ``member``, ``member_command``, ``native_reads``: the process that runs a rank above 0.
- ``locator``, ``mirror``, ``mirror_locks``, ``open_files``, ``transfers``: the mirror, which that
  process keeps.
- ``server``, ``access``, ``outputs``, ``conflicts``, ``origin_locks``, ``repeated_work``: the
  origin's part, in the run's supervisor.
- ``records``, ``process_records``, ``start_records``, ``paths``, ``batches``, ``homes``: the
  definitions and rules that span these parts.
"""
