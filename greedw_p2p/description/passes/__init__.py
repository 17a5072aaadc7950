"""The cost of forward and backward passes, and the regrouping of a step's samples by that cost.

The *size* of a batch is its number of input values, padding included. It is proportional to the
padded tokens of texts, and needs no knowledge of a batch's fields.
"""
