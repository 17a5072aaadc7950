"""Recognizes a loop that trains without the cluster, and finds the remedy that fits its script.

The script's process and the ranks both use this package, so their hints agree. The evidence is the
running process: its objects, its call stack and its calls.
"""
