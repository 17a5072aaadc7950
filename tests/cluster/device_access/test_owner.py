"""The order in which whole runs, jobs and scripts get a device."""

from greedw_p2p.cluster.device_access.owner import SET_UP_US_MAX, DeviceOwner


def test_whole_runs_and_other_users_alternate():
    users = ["job-1"]
    owner = DeviceOwner(scripts_and_ranks=lambda: users)
    assert owner.claim("job-1") is None
    assert not owner.request("whole-1")
    users[:] = ["job-2"]
    assert owner.claim("job-2") == "whole-1"
    assert owner.request("whole-1")
    assert not owner.request("whole-2")
    assert (owner.claim("job-2"), owner.other_user) == (None, "job-2")
    users.clear()
    assert owner.request("whole-2")


def test_overlapping_scripts_cannot_starve_a_whole_run():
    users = ["early"]
    owner = DeviceOwner(scripts_and_ranks=lambda: users)
    assert owner.claim_for_new_script("early") is None
    assert not owner.request("whole-1")
    users.append("late")
    assert owner.claim_for_new_script("late") == "whole-1"
    users.remove("early")
    assert owner.request("whole-1")
    assert owner.claim_for_new_script("late") == "whole-1"
    assert not owner.request("whole-2")
    assert owner.claim_for_new_script("late") is None


def test_scripts_own_worker_passes_a_whole_run_that_waits_for_the_script():
    users = ["script"]
    owner = DeviceOwner(scripts_and_ranks=lambda: users)
    assert not owner.request("whole")
    users.append("script")
    assert owner.claim("script") is None


def test_spare_job_is_asked_to_leave_and_is_no_user_for_the_placement():
    spare = []
    owner = DeviceOwner(lambda: ["job"], spare_job=lambda: next(iter(spare), None))
    assert not owner.request("whole")
    assert (owner.other_user, owner.preempting_run) == ("job", None)

    spare.append("job")

    assert (owner.other_user, owner.preempting_run) == ("", "whole")
    assert not owner.request("whole"), "the worker has not exited yet"


def test_spare_job_stays_beside_its_own_script():
    for jobs in ([], ["run"]):
        owner = DeviceOwner(jobs.copy, lambda: ["run"], lambda: "run")
        assert not owner.request("whole")
        assert (owner.other_user, owner.preempting_run) == ("run", None)


def steps(owner, run, cluster_user="", device=""):
    return owner.claim_steps(run, run, device, cluster_user, has_begun=False)


def test_scripts_get_a_device_in_their_order_of_arrival():
    owner = DeviceOwner()
    assert [steps(owner, run) for run in ("first", "second", "third")] == ["", "first", "first"]

    owner.retain_scripts({"second", "third"}, ())

    assert [steps(owner, run) for run in ("third", "second", "third")] == ["second", "", "second"]


def test_script_on_another_gpu_does_not_wait():
    owner = DeviceOwner()
    steps(owner, "first", device="gpu-0")

    assert steps(owner, "second", device="gpu-1") == ""
    assert owner.claim_gpu("third", "gpu-2", "") == ""


def test_job_on_this_machine_delays_only_a_script_that_has_not_begun():
    owner = DeviceOwner()

    assert [steps(owner, "first", job) for job in ("job", "", "job")] == ["job", "", ""]


def test_script_that_waits_for_its_gpu_keeps_a_place_until_it_has_a_pending_job():
    owner = DeviceOwner()
    assert [owner.claim_gpu(run, "", "job") for run in ("first", "second")] == ["job", "first"]
    assert owner.reservations == ("first", "second")

    assert [owner.claim_gpu(run, "", "") for run in ("second", "first")] == ["first", ""]
    assert owner.reservations == ("first", "second")

    assert steps(owner, "first") == ""
    assert owner.reservations == ("second",)


def test_script_behind_a_run_without_a_place_does_not_block_the_queue():
    owner = DeviceOwner()
    assert [owner.claim_gpu(run, "", "") for run in ("first", "second")] == ["", "first"]
    assert owner.reservations == ()

    owner.claim_gpu("first", "", "job")
    owner.claim_gpu("second", "", "job")
    assert owner.reservations == ("first", "second")

    assert owner.claim_undistributed("first", "", "") == ""
    assert owner.claim_gpu("second", "", "") == "first"
    assert owner.reservations == ()


def test_script_that_never_trains_loses_its_place_but_keeps_its_gpu():
    owner = DeviceOwner()
    owner.claim_gpu("evaluation", "", "job")
    owner.end_unused_reservations(0)
    owner.end_unused_reservations(5 * SET_UP_US_MAX)
    assert owner.claim_gpu("evaluation", "", "") == ""
    assert owner.claim_gpu("next", "", "") == "evaluation"

    owner.end_unused_reservations(6 * SET_UP_US_MAX)
    assert owner.reservations == ("evaluation", "next")
    owner.end_unused_reservations(7 * SET_UP_US_MAX)

    assert owner.claim_gpu("next", "", "") == "evaluation"
    assert owner.reservations == ()


def test_exited_process_frees_its_gpu():
    owner = DeviceOwner()
    assert [owner.claim_gpu(run, "", "") for run in ("first", "second")] == ["", "first"]

    owner.retain_scripts((), {"second"})

    assert owner.claim_gpu("second", "", "") == ""
