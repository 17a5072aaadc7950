"""User programs: their models and data. Only the ``pytorch`` package imports PyTorch."""
