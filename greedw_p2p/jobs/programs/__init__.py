"""Training and inference for user programs."""
