"""The rules that decide which run uses a node's device.

``owner.py`` grants the device. ``cluster_use.py`` derives the log's demand for it, and
``spare_members.py`` decides whether the running job can do without it.
"""
