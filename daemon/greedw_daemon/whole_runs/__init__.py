"""The files, processes and transfers of whole runs. ``greedw_p2p.whole_runs`` makes the decisions.

A run travels as two programs of the file store: its *command*, and its *project*, which the runs of
a sweep share. Both sides name each file by its absolute path on the origin.
"""
