import signal

from greedw_daemon.process.shutdown import Shutdown


def test_signal_cancels_a_restart_and_a_second_signal_forces_shutdown() -> None:
    ending = Shutdown()
    ending.restart()
    ending._handle_signal(signal.SIGTERM)
    assert (ending.is_requested, ending.restarts, ending.forced.is_set()) == (True, False, False)
    ending._handle_signal(signal.SIGTERM)
    assert ending.forced.is_set()
