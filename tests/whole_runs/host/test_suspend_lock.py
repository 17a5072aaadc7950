"""A host's lock against a suspend, with real daemons and stand-ins for systemd's programs."""

import subprocess

import psutil
import pytest

from tests.support.inhibitors import Inhibitors

pytestmark = pytest.mark.slow


def test_host_holds_a_lock_until_its_run_ends_even_without_its_daemon(own_office, tmp_path):
    system = Inhibitors(tmp_path)
    office = own_office(popen=subprocess.Popen, **system.variables)

    def is_held_by(pid):
        processes = psutil.Process(pid).children()
        holders = (child for one in processes if one.name() == "sh" for child in one.children())
        return any(one.pid in system.held() for one in holders)

    assert not system.held()
    office.detach("gate('end')")
    supervisor = office.reach("end")
    office.wait(lambda: is_held_by(office.desk.pid), "the daemon's lock")
    office.desk.kill()
    office.wait(lambda: is_held_by(supervisor), "the supervisor's lock")
    office.cluster.start("desk")
    office.open("end")
    office.wait_until_idle()
    office.wait(lambda: not system.held(), "the release")


def test_refusal_after_a_logout_reaches_the_run_and_each_status_until_the_remedy(
    own_office, tmp_path
):
    system = Inhibitors(tmp_path)
    office = own_office(popen=subprocess.Popen, **system.variables)
    assert "may suspend" not in office.run("pass").err
    system.log_out()

    done = office.run("pass", "--detach")
    assert done.err.count("warning: desk may suspend during a training") == 1
    office.wait_until_idle()
    (warning,) = office.laptop.status()["concerns"]
    assert warning["text"].startswith("desk may suspend")
    assert warning["advice"] in done.err
    assert "this machine may suspend" in office.greedw("status", on=office.desk).out

    system.follow(warning["advice"].partition("run on that machine: ")[2])
    assert "may suspend" not in office.run("pass").err
    assert not office.laptop.status()["concerns"]
