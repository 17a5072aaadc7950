"""Jupyter notebooks as scripts.

``greedw run train.ipynb`` writes the code cells to ``train.ipynb.py``, and runs that file. Members,
ranks and restarts therefore see an ordinary script, and never the notebook's saved outputs.
"""
