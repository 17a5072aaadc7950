import signal

from greedw_daemon.process.shutdown import Shutdown


def test_signal_during_a_restart_ends_the_daemon_for_good_and_a_second_one_at_once() -> None:
    ending = Shutdown()
    ending.restart()
    ending._handle_signal(signal.SIGTERM)
    assert (ending.is_requested, ending.restarts, ending.forced.is_set()) == (True, False, False)
    ending._handle_signal(signal.SIGTERM)
    assert ending.forced.is_set()
