"""The planner: reduction trees, shares and buffer sizes as pure functions of a view.

- ``trees``: construction of the trees and stripes that carry the all-reduce.
- ``costs``: the network cost model, lower bounds, and chunk and buffer sizes.
- ``shares``: agreed compute speeds, and the allocation of work units to nodes.
- ``mode``, ``mode_choice``: the costs of the execution modes, and the choice of one.

The greedy tree, the shares by speed and their adaptation follow GreedW (Wang et al., 2024).
See docs/planner.md and docs/greedw-and-dsana.md.
"""
