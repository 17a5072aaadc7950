"""``--fastest`` for an unchanged DistributedDataParallel script, as a communication hook."""
