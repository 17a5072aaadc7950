"""The checkpoints and the time limits with which a script leaves its job."""

import asyncio
import os
import shutil
from itertools import pairwise
from types import SimpleNamespace

import pytest

from greedw_cli.jobs import script_waits
from greedw_cli.jobs.local_states import LocalStates
from greedw_cli.jobs.script_waits import JobOutage, OutageTimer
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.runs.recovery_states import RecoveryStates, delete_recovery_states
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_p2p import disk_limit
from greedw_p2p.cluster.node.status import NodeState
from greedw_p2p.errors import CheckpointError, DaemonError
from tests.support.jobs.script_results import SPEC, Member


def test_checkpoint_stays_on_the_scripts_machine_until_the_script_has_passed_it(tmp_path):
    async def check():
        member = Member(tmp_path / "a")
        states = RecoveryStates(member.files)
        member.write(1)
        run = RunDirectory.create(tmp_path / "a", RunRecord(b"", (), 0, name=SPEC.id))
        lock = run.lock()
        for step in (3, 4, 5, 7, 9):
            member.write(step)
        os.close(lock)
        assert states.steps() == [3, 5, 7, 9]
        assert states.path(9).stat().st_nlink == 2

        states.delete_passed(7)
        local = LocalStates(tmp_path / "a", member.files, SPEC.id)
        assert local.steps() == [4, 5, 7, 9]
        assert local.open(5).nbytes
        os.truncate(states.path(5), 100)
        with pytest.raises(CheckpointError):
            local.open(5)

        member.results.release(SPEC.id, 8)
        await member.results.flush()
        assert states.steps() == [9]
        delete_recovery_states(tmp_path / "a")
        assert not states.steps()

    asyncio.run(check())


def test_recovery_states_are_thinned_evenly_to_a_quarter_of_the_space(tmp_path):
    files = ScriptFiles(tmp_path, "run", offset=1000)
    files.directory.mkdir(parents=True)
    states = RecoveryStates(files)
    (tmp_path / "state").write_bytes(bytes(100))
    for step in range(1, 65):
        states.add(step, tmp_path / "state", 3600 - 100 * (len(states.steps()) + 1))

    steps = states.steps()
    assert (len(steps), steps[0], steps[-1]) == (9, 1, 64)
    assert max(later - earlier for earlier, later in pairwise(steps)) <= 16
    states.add(65, tmp_path / "state", -5000)
    assert not states.steps()


def test_outages_add_up_but_slow_steps_and_a_suspension_do_not_end_a_wait(monkeypatch):
    times = iter([0, 5000, 9000, 9010, 9020, 9045])
    monkeypatch.setattr(script_waits, "time", SimpleNamespace(monotonic=times.__next__))
    timer = OutageTimer()
    outage = JobOutage(DaemonError("down"), 60)

    errors = [timer.observe(one) for one in (None, outage, outage, None, outage)]

    assert errors == [None, None, None, None, outage.error]


@pytest.mark.parametrize(("state", "limit_s"), [(NodeState.FROZEN, 60), (NodeState.JOINING, 300)])
def test_transfer_extends_the_wait_for_a_quorum_only_while_the_node_rejoins(state, limit_s):
    node = SimpleNamespace(
        state=state, hears_quorum=False, catching_up="50 %", pause="", transfer_allowance_s=0
    )

    assert script_waits.cluster_outage(node, None).limit_s == limit_s


def test_limited_wait_for_disk_space_fails_except_for_output_within_half_the_limit(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(disk_limit, "_WAIT_S_MAX", 0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    disk_limit.limit_waits(tmp_path)
    disk_limit.publish_limit(tmp_path, 1500)

    assert disk_limit.wait_for_room(tmp_path, "output", 10, print)
    with pytest.raises(OSError, match="no room"):
        disk_limit.wait_for_room(tmp_path, "restart files", 10, print)
    with pytest.raises(OSError, match="no room"):
        disk_limit.wait_for_room(tmp_path, "output", 600, print)
