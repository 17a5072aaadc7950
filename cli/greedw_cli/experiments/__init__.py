"""The ``demo``, ``lab`` and ``simulate`` commands, which run clusters on one machine."""
