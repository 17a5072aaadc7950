"""The description of a job, which the core and the compute packages share.

A ``JobSpec`` has three parts: the fields that the core needs, the execution ``mode``, and the
``task``, which depends on the job's kind. ``passes`` has the cost of the job's passes. This
package has no arrays and no I/O.
"""
