"""Job execution on this node: workers, job data, and participation in attempts."""
