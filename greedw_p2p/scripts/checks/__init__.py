"""The results of checks, and their tolerances."""
