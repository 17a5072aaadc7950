"""A program's rounds: micro-batches, update rules and the job of a numpy model."""
