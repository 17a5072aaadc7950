"""The state machines of ``greedw run --ranks``, whose ranks run a script's own loop.

Every collective of ``torch.distributed`` becomes a *sum*, an all-reduce outside the log. Rank 0 is
the user's process and cannot be replaced, so its node coordinates without consensus.

- ``records``: the messages between the nodes.
- ``coordinator``: the decisions of rank 0's node: the start, recovery, restarts and the end.
- ``participant``: the sums of one node.
- ``node``: both roles of one daemon, and the entry point.
- ``silence``: the detection of dead nodes.
- ``trees``: the trees of a sum.
- ``load_meter``, ``placement``, ``pace``: each device's speed and memory, the number of ranks that
  suits it, and the recommendation.
- ``placer``: the nodes and the ranks of each launch, from the user's options.
"""
