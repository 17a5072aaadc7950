"""On-disk checkpoints, written atomically so that one of them is always loadable."""
