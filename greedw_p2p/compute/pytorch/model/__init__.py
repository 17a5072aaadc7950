"""Calls of a model's loss, and the dry run that classifies its tensors."""
