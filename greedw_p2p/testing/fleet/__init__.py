"""The oracles for speed: on any fleet, a job's steps must be nearly as short as possible."""
