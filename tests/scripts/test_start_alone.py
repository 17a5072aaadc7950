"""A script trains although its cluster is not available, on real daemons."""

import os
from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from tests.support.scripts.home_cluster import home as home

pytestmark = pytest.mark.slow

HANDED_OVER = "The job continues the training"


def test_script_starts_without_a_quorum_and_the_other_machines_join_later(home):
    for name in ("second", "third"):
        home.cluster.daemons[name].kill()
    home.wait(lambda: not home.desk.status()["hears_quorum"], "the loss of the quorum")
    viewer = home.submit()
    home.wait(Path("out/20.pt").exists, "steps without a quorum")

    home.set("hold")
    home.cluster.start("third")
    home.restart(home.member)
    home.clear("hold")
    home.wait_for_message(HANDED_OVER)

    assert home.finish(viewer).count("no quorum without second and third") == 1


def test_job_takes_over_after_the_daemon_was_down_at_the_training_call(home):
    source = Path("paced.py").read_text()
    held = "while is_set('set-up'):\n    time.sleep(0.1)\nOUTPUT.mkdir"
    Path("paced.py").write_text(source.replace("OUTPUT.mkdir", held))
    home.set("set-up")
    viewer = home.submit()
    home.wait(home.run.is_running, "the script")
    home.desk.kill()
    home.clear("set-up")
    home.wait(Path("out/20.pt").exists, "steps without a daemon")
    home.wait_for_message("no daemon is running")

    home.restart(home.desk)
    home.wait_for_message(HANDED_OVER)

    assert home.finish(viewer).count("no daemon is running") == 1


def test_job_is_offered_again_with_a_file_that_only_the_first_step_reads(home):
    Path("factor.bin").write_bytes(bytes([1]))
    source = Path("paced.py").read_text()
    reading = "return Path('factor.bin').read_bytes()[0] * "
    Path("paced.py").write_text(source.replace("return factor * ", reading))
    viewer = home.submit()

    home.wait_for_message(HANDED_OVER)
    errors = home.finish(viewer)

    assert errors.count("Files sent with the job") == 2
    assert "warning" not in errors


def test_run_on_an_idle_machine_trains_behind_another_run_and_names_it(home):
    home.set("second", "third", "hold")
    home.submit()
    home.wait(home.member.children, "a member's worker")
    home.wait(lambda: list(home.member.state_dir.glob("programs/*")), "the first run's turn")

    done = home.greedw("run", "--state-dir", home.member.state_dir, "paced.py", "other", "loop")

    assert done.code == 0, done
    closing_line = done.err.splitlines()[-1]
    assert closing_line.startswith("Time: ")
    assert f"{home.run.read().id} is ahead of it" in closing_line
    assert home.run.is_running()


def test_mistyped_option_is_an_error_before_the_first_step(home):
    for *option, text in (
        ("--with", __file__, "is not in the program's directory"),
        ("--env", "ABSENT", "error: --env: ABSENT is not set"),
    ):
        done = home.greedw("run", *option, "paced.py", "out", "loop")

        assert done.code == 1, done
        assert text in done.err
        assert not Path("out/20.pt").exists()


def test_job_takes_over_once_its_files_can_be_sent_and_ignores_an_edit(home):
    Path("extra").mkdir()
    os.mkfifo("extra/pipe")
    source = Path("paced.py").read_text()
    viewer = home.submit("--with", "extra")
    home.wait_for_message("extra/pipe is not a regular file")

    Path("paced.py").write_text(source.replace("return factor * ", "return 2 * factor * "))
    Path("extra/pipe").unlink()
    home.wait_for_message(HANDED_OVER)

    Path("paced.py").write_text(source)
    assert home.finish(viewer).count("warning: ") == 1
