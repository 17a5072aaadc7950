"""Run a daemon that forks its workers from a process that has already imported some libraries.

    python benchmarks/forking_daemon.py torch.nn,torch.optim python -P -m greedw_daemon OPTIONS...

In a series of short jobs, the workers would otherwise spend most of their CPU time on imports.
"""

import os
import subprocess
import sys

from greedw_daemon.__main__ import main as run_daemon
from greedw_daemon.worker.hosting.process import PYTHON_VARIABLES
from support import ForkedPopen, fork_server


def main() -> None:
    """Run the daemon's command line that follows the libraries."""
    os.environ.update(PYTHON_VARIABLES)  # workers are forked only if their environment matches
    with fork_server(["greedw_daemon.worker.main"], sys.argv[1].split(",")):
        subprocess.Popen = ForkedPopen
        run_daemon(sys.argv[sys.argv.index("greedw_daemon") + 1 :])


if __name__ == "__main__":
    main()
