"""The settings of greedwd and their sources: options, environment variables and files."""
