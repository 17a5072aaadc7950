"""A name that running scripts of version 0.6.0 import; see ``version_0_4``."""

from greedw_p2p.adapters.version_0_4 import note_local_training

install = note_local_training
