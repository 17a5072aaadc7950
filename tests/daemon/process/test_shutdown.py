import signal

from greedw_daemon.process.shutdown import Shutdown


def test_signal_cancels_a_restart_and_a_second_signal_forces_shutdown() -> None:
    shutdown = Shutdown()
    shutdown.restart()
    shutdown._handle_signal(signal.SIGTERM)
    assert (shutdown.is_requested, shutdown.restarts, shutdown.forced.is_set()) == (
        True,
        False,
        False,
    )
    shutdown._handle_signal(signal.SIGTERM)
    assert shutdown.forced.is_set()
