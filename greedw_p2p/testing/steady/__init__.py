"""The ``steady`` profile: a healthy cluster must keep its speed under constant conditions.

The other profiles model time only roughly, because they test safety and liveness. This one models
the measurements from which the core plans: noisy compute times, and links that flows share.
"""
