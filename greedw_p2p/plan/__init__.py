"""The planner: reduction trees, shares and buffer sizes as pure functions of a view.

- ``trees``: construction of the trees and stripes that carry the all-reduce.
- ``costs``: the network cost model, lower bounds, and chunk and buffer sizes.
- ``shares``: agreed compute speeds, and the allocation of work units to nodes.

See docs/planner.md.
"""
