"""The network cost model: link costs, sites, lower bounds, and chunk and buffer sizes."""
