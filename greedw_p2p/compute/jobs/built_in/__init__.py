"""Training and inference for the models that ship with greedw."""
