"""The replica of a PyTorch program, whose state stays on the model's device."""
