"""A member that stores the results of a script's job."""

from msgspec.structs import replace

from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.cluster.state_dir import StateDir
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.runs.script_results import ScriptResults
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.description.progress import JobPhase
from tests.daemon.checkpoint_victim import LAYOUT_HOOKS, checkpoint_at, snapshot_at
from tests.support.jobs.file_stores import Machine
from tests.support.jobs.script_specs import spec_of
from tests.support.specs import changed_spec

SPEC = changed_spec(spec_of(ScriptSettings(200, 200, keep_every=(2,)), round_steps=1), local=None)
SPEC = changed_spec(SPEC, payload_bytes=1024)


def checkpoint_after(step, phase=JobPhase.RUNNING):
    checkpoint = checkpoint_at(step)
    job = replace(checkpoint.entry.job, spec=SPEC, phase=phase)
    return replace(checkpoint, entry=replace(checkpoint.entry, job=job))


class Member(Machine):
    def __init__(self, path, *peers):
        with StateDir.open(path) as directory:
            history = self.history = JobHistoryStore(directory)
        super().__init__(path, *peers)
        self.files, self.reports = ScriptFiles(path, SPEC.id), []
        self.checkpoints = CheckpointStore(path, **LAYOUT_HOOKS)
        self.results = ScriptResults(self.store, self.checkpoints, history, self.reports.append)

    def write(self, step, phase=JobPhase.RUNNING):
        self.results.write_checkpoint(checkpoint_after(step, phase), snapshot_at(step), 1)

    async def limit_after(self, step):
        await self.results.flush()
        self.results.update(checkpoint_after(step).entry.job)
        await self.results.flush()
        return self.reports[-1].rounds_max
