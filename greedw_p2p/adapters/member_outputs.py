"""A name that running scripts of version 0.4.0 import; see ``version_0_4``."""

from greedw_p2p.adapters.version_0_4 import leave_unchanged

install_arguments = leave_unchanged
