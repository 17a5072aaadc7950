"""The origin's side of the ranks' shared disk (``rank_files``). Start with ``server.py``."""
