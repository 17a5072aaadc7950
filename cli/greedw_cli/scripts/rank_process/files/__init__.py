"""Passes the file operations of a rank's process to the shared disk (``rank_files``)."""
