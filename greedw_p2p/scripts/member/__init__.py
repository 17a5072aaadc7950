"""A script as a job's program. It runs only in a member's worker."""
