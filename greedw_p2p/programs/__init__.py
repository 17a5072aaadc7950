"""Programs: models and data that users bring. Only ``pytorch`` imports PyTorch."""
