"""The files, arguments and packages that a job sends to the members."""
