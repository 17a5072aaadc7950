"""The run-queue wait that counts as a delay of a program."""

from greedw_daemon.worker.run_queue import ProgramRunQueueWait


def test_wait_does_not_count_while_a_device_is_working(monkeypatch):
    clocks = iter([(0, 0, 0), (100, 60, 40), (1_100, 160, 340), (1_200, 230, 360)])
    monkeypatch.setattr(ProgramRunQueueWait, "_clocks", lambda _: next(clocks))
    wait = ProgramRunQueueWait()
    assert [wait.total_ns() for _ in range(3)] == [40, 40, 60]
    assert wait.omitted_ns == 300
