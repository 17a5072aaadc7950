"""The all-reduce of one attempt: the sum of all nodes' gradients along the planned trees.

- ``attempt``: the state machine that adds the children's chunks, and passes them on.
- ``layout``: the gradient's buckets and chunks. Buckets are DSANA's split parameters.

Two neighbors in a stripe's trees have one connection for that stripe, which later attempts reuse.
The child dials; if each is the other's child, the sender of partial sums does. Frames are written
whole, so an aborted attempt leaves the connection usable. A receiver without buffer space stops
reading. Empty stripes are omitted, except for stripe 0, which carries metrics and measurements.
"""
