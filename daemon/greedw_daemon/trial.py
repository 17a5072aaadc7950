"""Trial start of the installed build: ``python -m greedw_daemon.trial KIND...``.

A running daemon invokes this module before it restarts for an upgrade. The trial imports everything
that a daemon and its workers need, and compiles the kernels of the daemon and of the given job
kinds, so that the restart is fast and does not fail. It runs at low priority to limit the effect on
the running job. The last line of its output contains the build and the protocol version.
"""

import importlib
import json
import os
import sys
from typing import Final

from greedw_daemon.upgrading.installation import installed_build
from greedw_p2p.wire.messages import PROTOCOL_VERSION

NICENESS: Final = 4
"""Niceness that gives the trial a third of a core that it shares with the job.

At niceness 10 the trial would get a tenth, which is too little to compile the kernels before its
timeout. The job loses the same CPU time either way.
"""


def main() -> None:
    """Import the modules, compile the kernels, and print the build."""
    os.nice(NICENESS)
    for module in ("__main__", "runtime", "worker.main"):
        importlib.import_module(f"greedw_daemon.{module}")
    from greedw_daemon.process.warming import warm  # noqa: PLC0415 - importing it is part of the trial

    warm(sys.argv[1:])
    result = {"build": installed_build(), "protocol": PROTOCOL_VERSION}
    sys.stdout.write(f"{json.dumps(result)}\n")


if __name__ == "__main__":
    main()
