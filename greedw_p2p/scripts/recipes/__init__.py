"""The description of a script's training, from which any process can compute a step."""
