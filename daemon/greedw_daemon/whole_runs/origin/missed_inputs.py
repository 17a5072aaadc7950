"""Finds the user's files that a command has looked for, but that were not sent.

The source may name a hidden path or one outside the project. Such a path is not sent, because it is
often only an output. But a script that lists it, or resumes from it if it exists, would silently
give another result than at home. Logs, and tables that the run only appends to, are no inputs.

All functions block.
"""

import glob
import os
from collections.abc import Collection, Iterator
from contextlib import suppress

from greedw_daemon.whole_runs.origin.fetched_results import FetchedResults
from greedw_daemon.whole_runs.result_kinds import is_log
from greedw_daemon.whole_runs.run_inputs import RunInputs
from greedw_p2p.compute.shipping.file_layout import is_below


def find_missed_inputs(
    fetched: FetchedResults, submitted_s: int, tables: Collection[bytes]
) -> list[bytes]:
    """Return those that have existed at the submission. ``order_check`` judges the newer ones.

    The delivery appends the run's rows to ``tables``.
    """
    inputs = fetched.inputs
    unsent = {name for name in map(os.fsdecode, inputs.unsent) if fetched.has_place_for(name)}
    if not unsent:
        return []
    lists = fetched.submitted, *fetched.attempts[:-1]
    present = {state.path for one in lists for state in one.states}
    results = fetched.results.by_path()
    missed: list[bytes] = []
    for path in sorted(set(_looked_for(inputs, unsent, tables)) - present):
        name = os.fsdecode(path)
        # os.makedirs looks for a directory before it creates it.
        is_created = path in results and os.path.isdir(path)
        if is_below(name, unsent) and not (is_created or is_log(name)):
            with suppress(OSError):
                if int(os.lstat(path).st_ctime) <= submitted_s:
                    missed.append(path)
    return missed


def _looked_for(inputs: RunInputs, unsent: set[str], tables: Collection[bytes]) -> Iterator[bytes]:
    yield from inputs.read
    yield from set(inputs.examined).difference(inputs.appended, tables)
    for directory in (one for one in inputs.listed if is_below(os.fsdecode(one), unsent)):
        with suppress(OSError):
            entries = (one for one in os.listdir(directory) if not one.startswith(b"."))
            yield from (os.path.join(directory, one) for one in entries)
    for pattern in (one for one in inputs.patterns if is_below(os.fsdecode(one), unsent)):
        yield from glob.iglob(pattern, recursive=True)
