"""``greedw run torchrun`` and ``greedw run accelerate launch``.

The parser is in the daemon's package, because a rank's command may also start a launcher.
"""

from greedw_daemon.ranks.distributed.launch_commands import Launch as Launch
from greedw_daemon.ranks.distributed.launch_commands import parse_launcher as parse_launcher
