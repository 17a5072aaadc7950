"""The files of whole runs, as ``greedw clean`` lists them."""

from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.whole_runs.directories import (
    HOSTED,
    RELEASED_FILE,
    SENT,
    read_host_queue,
    read_sent_run,
)
from greedw_p2p.errors import StateDirError
from greedw_p2p.whole_runs.records import HostPhase
from greedw_p2p.whole_runs.sent_run import SentPhase


class WholeRunFiles:
    """The directories of both sides, by run.

    Attributes:
        results: the results that have not reached their project.
        others: the output, and the files that serve only a resume.
        refusals: the reasons why runs cannot be removed.
    """

    def __init__(self, state_dir: Path) -> None:
        """Read a state directory; raises StateDirError."""
        self.results: Final = defaultdict[str, list[Path]](list)
        self.others: Final = defaultdict[str, list[Path]](list)
        self.refusals: Final[dict[str, str]] = {}
        for path in (state_dir / SENT).glob("[!.]*"):
            self.others[path.name].append(path)
            self.results[path.name] += path.glob("*/files")
            with suppress(StateDirError):  # a damaged record can only be removed
                run = read_sent_run(state_dir, path.name)
                if run is not None and run.phase < SentPhase.DELIVERING:
                    self.refusals[run.id] = "it has not ended"
        for path in (state_dir / HOSTED).glob("[!.]*.*"):
            name = path.name.partition(".")[0]
            self.others[name].append(path)
            if not (path / RELEASED_FILE).exists():
                self.results[name].append(path / "files")
        for attempt in read_host_queue(state_dir).attempts:
            if attempt.phase <= HostPhase.RUNNING:
                self.refusals[attempt.id.run] = "it has not ended"
