"""Job control on a node: user requests, job data, failed workers and work stealing."""
