"""The file store: the programs, data, queued states and script results of jobs."""
