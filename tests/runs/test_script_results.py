"""The losses and states that a node keeps for a script, and the disk space that they take."""

import asyncio
import contextlib
import struct
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from greedw_cli.models.checkpoint_choice import uncommitted_warnings
from greedw_daemon.configuration.data_limits import DataLimits
from greedw_daemon.runs.continuation import find_continuation
from greedw_daemon.runs.reservations import Reservations, checkpoint_bytes
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.store.entries import ALL_STEPS
from greedw_daemon.store.local import NoRoomError
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.errors import CheckpointError, PeerError
from tests.daemon.checkpoint_victim import snapshot_at
from tests.support.jobs.script_results import SPEC, Member, checkpoint_after
from tests.support.jobs.script_specs import spec_of
from tests.support.specs import changed_spec

GB = 10**9


def test_step_that_the_node_missed_has_no_loss(tmp_path):
    files = ScriptFiles(tmp_path, "job")
    assert files.loss_of(1) is None
    files.write_losses([(1, struct.pack("<d", 2.5)), (3, struct.pack("<d", -0.0))])
    assert [files.loss_of(step) for step in (1, 2, 3, 4)] == [2.5, None, 0.0, None]


def test_uncommitted_losses_never_replace_committed_ones_or_end_the_script(tmp_path):
    async def check():
        spec = spec_of(ScriptSettings(200, 200, batch_size=4), 1).with_mode(local=None)
        member, job = Member(tmp_path / "a"), replace(checkpoint_after(2).entry.job, spec=spec)
        member.files.write_losses([(2, struct.pack("<d", 9.0))])
        member.results.record_uncommitted(job, 5, struct.pack("<4f", 2, 3, float("nan"), 5))
        for rounds_done in (0, 200, 2**61):
            member.results.record_uncommitted(job, rounds_done, struct.pack("<f", 1) + b"x")
        await member.results.flush()
        losses = {step: loss for step in range(1, 202) if (loss := member.files.loss_of(step))}
        assert losses == {2: 9, 3: 3, 5: 5}

    asyncio.run(check())


def test_state_outlives_its_checkpoint_until_it_is_released(tmp_path):
    async def check():
        member = Member(tmp_path / "a")
        for step in (4, 8, 8, 9):
            member.write(step)
        assert member.files.steps() == [4, 8]
        member.results.release(SPEC.id, 8)
        member.write(6)  # a slow member writes it after the release
        member.write(11, JobPhase.STOPPED)
        assert member.files.steps() == [8, 11]

    asyncio.run(check())


def test_state_is_kept_after_a_crash_that_followed_its_checkpoint(tmp_path):
    async def check():
        crashed = Member(tmp_path / "a")
        crashed.write(2)
        crashed.checkpoints.write(checkpoint_after(4), snapshot_at(4))
        await Member(tmp_path / "a").results.flush()
        assert crashed.files.steps() == [2, 4]

    asyncio.run(check())


def test_failed_write_holds_the_job_back_and_is_repeated(tmp_path):
    async def check():
        member = Member(tmp_path / "a")
        limit = await member.limit_after(0)
        obstacles = [tmp_path / "a" / name for name in ("checkpoints", "scripts")]
        for path in obstacles:
            path.touch()
        with pytest.raises(CheckpointError):
            member.write(2)
        assert await member.limit_after(10) == limit
        obstacles[1].unlink()
        assert await member.limit_after(10) > limit
        assert member.files.steps() == [2]

    asyncio.run(check())


def test_disk_at_its_limit_takes_only_the_states_that_have_a_reservation(tmp_path):
    async def check():
        member = Member(tmp_path / "a")
        free, member.limits = member.limits, (full := DataLimits(0, 2**60, 100))
        assert await member.limit_after(0) == 0
        for step, phase in ((2, JobPhase.RUNNING), (3, JobPhase.STOPPED)):
            with pytest.raises(CheckpointError, match="free-disk"):
                member.write(step, phase)
        member.limits = free
        limit = await member.limit_after(0)
        member.limits = full
        member.write(2)
        assert await member.limit_after(2) == limit
        with pytest.raises(CheckpointError, match="free-disk"):
            member.write(3)
        with pytest.raises(CheckpointError, match="free-disk"):
            member.results.space.write_provisional(checkpoint_after(3), snapshot_at(3))
        with pytest.raises(NoRoomError):
            await member.results.fetch_loss(SPEC.id, 10**6)
        member.write(3, JobPhase.STOPPED)
        assert member.files.steps() == [2, 3]

    asyncio.run(check())


def test_checkpoint_without_room_replaces_the_previous_one(tmp_path):
    async def check():
        member = Member(tmp_path / "a")
        limit = await member.limit_after(0)
        member.write(1)
        member.limits = DataLimits(0, 2**60, 100)
        for step in (3, 5):
            member.results.write_checkpoint(checkpoint_after(step), snapshot_at(step), 3)
        assert [one.checkpoint.index for one in member.checkpoints.list_checkpoints()] == [5]
        assert await member.limit_after(0) == limit

    asyncio.run(check())


def test_missed_results_come_from_the_member_that_has_them(tmp_path):
    async def check():
        early, late = Member(tmp_path / "a"), Member(tmp_path / "b")
        user = Member(tmp_path / "c", early, late)
        for member, step in ((early, 2), (late, 4)):
            member.write(step)
            member.files.write_losses([(step, struct.pack("<d", step / 8))])
        for step in (4, 2):
            await user.results.fetch_state(SPEC.id, step)
            await user.results.fetch_loss(SPEC.id, step)
        assert [(s, user.files.loss_of(s)) for s in user.files.steps()] == [(2, 0.25), (4, 0.5)]
        with pytest.raises(PeerError):
            await user.results.fetch_loss(SPEC.id, 3)

    asyncio.run(check())


@pytest.mark.slow
@given(st.integers(3, 8), st.lists(st.booleans(), max_size=100))
def test_job_never_overfills_a_disk_for_three_states_and_ends_if_its_script_reads(capacity, reads):
    stored, done = 0, 0

    def resize(nbytes, headroom=0):
        return max(stored + (nbytes + headroom) // GB - capacity, 0)

    reservations = Reservations(SPEC, SimpleNamespace(resize=resize))
    reservations.file_bytes = GB
    for is_read in (*reads, *[True] * SPEC.rounds):
        stored -= is_read and stored > 1  # the newest state that the script has read stays
        reservations.extend(done, stored)
        if done < reservations.rounds_max:
            done += 1
            if SPEC.keeps_state_after(done):
                reservations.rounds.remove(done)
                stored += 1
        assert stored < capacity  # the final checkpoint always fits
    assert done == SPEC.rounds


@pytest.mark.parametrize("is_updated", [False, True])
def test_segment_that_passed_kept_steps_uses_their_reservation(tmp_path, is_updated):
    async def check():
        member = Member(tmp_path / "a")
        assert await member.limit_after(0) < 180
        member.limits = DataLimits(0, 2**60, 100)
        if is_updated:
            await member.limit_after(180)
        member.write(180)
        assert member.files.steps() == [180]
        assert min(member.results.space.jobs[SPEC.id].rounds, default=181) > 180

    asyncio.run(check())


def test_run_that_stopped_before_its_released_step_resumes_and_warns(tmp_path):
    async def check():
        member, job = Member(tmp_path / "a"), checkpoint_after(3, JobPhase.STOPPED).entry.job
        other = Member(tmp_path / "b", member)
        member.history.states = lambda: [job]
        assert not list(uncommitted_warnings(tmp_path / "a", job))
        for one in (member, other):
            one.files.write_losses(())
            one.results.release(SPEC.id, 8)
            await one.results.flush()
        member.write(3, JobPhase.STOPPED)
        member.results.release(SPEC.id, 8)  # a peer repeats it
        await member.results.flush()
        run = SimpleNamespace(id=SPEC.id, lost_after=None, machine="a")
        found = await find_continuation(run, [job], other.checkpoints, other.results)
        assert found.rounds_done == 3
        assert "has reached step 8" in next(uncommitted_warnings(tmp_path / "a", job))
        member.results.release(SPEC.id, ALL_STEPS)
        await member.results.flush()
        assert not member.files.steps()

    asyncio.run(check())


def test_job_with_a_later_offset_never_sees_the_results_of_an_earlier_one(tmp_path):
    script = ScriptSettings(200, 200, keep_every=(2,), batch_size=4, result_offset=201)
    later = changed_spec(spec_of(script, round_steps=1), local=None)
    later = replace(changed_spec(later, payload_bytes=1024), id="later-1", continued_run=SPEC.id)

    def write(member, step):
        checkpoint = checkpoint_after(step)
        job = replace(checkpoint.entry.job, spec=later)
        entry = replace(checkpoint.entry, job=job, index=1000 + step)
        member.results.write_checkpoint(replace(checkpoint, entry=entry), snapshot_at(step), 1)
        return job

    async def check():
        member = Member(tmp_path / "a")
        user, stopped = Member(tmp_path / "b", member), checkpoint_after(5, JobPhase.STOPPED)
        for one in (member, user):
            one.write(4)
            one.write(5, JobPhase.STOPPED)
            one.files.write_losses([(4, struct.pack("<d", 9.0))])
        files = ScriptFiles(tmp_path / "b", SPEC.id, 201)
        assert (files.loss_of(4), files.steps()) == (None, [])
        member.results.record_uncommitted(write(member, 2), 4, struct.pack("<f", 3))
        jobs = [stopped.entry.job, write(member, 6)]
        await user.results.fetch_loss(SPEC.id, 4, 201)
        run = SimpleNamespace(id=SPEC.id, job=later.id, lost_after=201 + 5, machine="a")
        found = await find_continuation(run, jobs, user.checkpoints, user.results)
        assert (found.rounds_done, files.loss_of(4), files.steps()) == (2, 3, [2])
        member.history.states = lambda: jobs[:1]
        member.results.release(SPEC.id, 201 + 6)
        await member.results.flush()
        assert member.files.steps() == [201 + 6]

    asyncio.run(check())


def test_values_of_a_round_are_its_steps_means_and_are_fetched_until_their_release(tmp_path):
    spec = spec_of(ScriptSettings(4000, 4000, batch_size=4), round_steps=4)
    rounds = spec.rounds_for(1024)
    last, before = spec.steps_before(rounds), spec.steps_before(rounds - 1)

    async def check():
        member = Member(tmp_path / "a")
        user = Member(tmp_path / "b", member)
        row = struct.pack("<2f", last - before, 3 * (last - before))
        member.results.record_values(spec, rounds, [row, row])
        await member.results.flush()
        for step in (1021, last):
            await user.results.fetch_values(spec.id, step)
            assert user.files.values_of(step) == struct.pack("<2f", 1, 3)
        with pytest.raises(PeerError):
            await user.results.fetch_values(spec.id, last + 1)
        user.results.release(spec.id, 1024)
        await user.results.flush()
        assert [user.files.values_of(step) is None for step in (1021, last)] == [True, False]

    asyncio.run(check())


def test_reservation_includes_the_low_rank_bases():
    plain, compressed = (
        SimpleNamespace(state_bytes=GB, compressed_bytes={4: 1000}, mode=SimpleNamespace(rank=rank))
        for rank in (0, 4)
    )
    assert checkpoint_bytes(compressed) == checkpoint_bytes(plain) + 1500


def test_states_beyond_the_reservations_leave_room_for_queued_jobs(tmp_path):
    """The reservations of half of the members let a job continue, and the others follow."""
    capacity, state_bytes = 24, checkpoint_bytes(SPEC)

    async def check():
        member = Member(tmp_path / "a")

        def room():
            reserved = sum(one.space.nbytes for one in member.results.space.jobs.values())
            return (capacity - len(member.files.steps())) * state_bytes - reserved

        member.store.room = room
        limit = await member.limit_after(0)
        for step in range(2, limit + 1, 2):
            member.write(step)
            await member.limit_after(step)
        assert room() >= 8 * state_bytes
        for step in range(limit + 1, 2 * capacity, 2):
            with contextlib.suppress(CheckpointError):
                member.write(step)
        assert room() >= 7 * state_bytes
        member.results.release(SPEC.id, limit - 1)
        await member.results.flush()
        member.write(2 * capacity)
        assert 2 * capacity in member.files.steps()

    asyncio.run(check())
