"""The planner: reduction trees, shares and buffer sizes as pure functions of a view.

The greedy tree, the shares by speed and their adaptation follow GreedW (Wang et al., 2024).

- ``view``, ``planner``: the agreed input, and the entry point.
- ``trees``: the trees and stripes that carry the all-reduce. ``tree.py`` has the greedy rule.
- ``shares``: agreed compute speeds. ``allocation.py`` divides a round's work by them.
- ``fold``: turns a round's measurements into the next view.
- ``costs``: the network cost model, lower bounds, and chunk and buffer sizes.
- ``mode``, ``mode_choice``: the costs of the execution modes, and the choice of one.
- ``explain``: the reasons for a plan, for users.

See docs/planner.md and docs/greedw-and-dsana.md.
"""
