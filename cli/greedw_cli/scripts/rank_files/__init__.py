"""The records and rules of the ranks' shared disk, which synchronizes at collectives and locks.

Rank 0 uses the user's files, which are the *origin*. Each other rank works in a *mirror*: a private
directory that has those files at their absolute paths. Three processes take part:

- ``rank_process/files`` passes the file operations of the user's command on.
- ``member_supervisor`` keeps the mirror.
- ``supervisor/file_server`` serves the origin.
"""
