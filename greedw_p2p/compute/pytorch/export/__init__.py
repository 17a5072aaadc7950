"""The description of a model's tensors, and model files for other tools."""
