"""A member's script cannot change the worker's signal handlers, however early it tries."""

import signal
import threading

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.scripts.member import script_thread
from tests.scripts.forked_jobs import in_fork

pytestmark = pytest.mark.slow


def handler_after_fast_set_up(directory):
    """Run a set-up that ends before the worker's own thread continues, as on a busy machine."""

    def set_up(*_):
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
        raise SystemExit

    class FastThread(threading.Thread):
        def start(self):
            super().start()
            self.join()

    def load():
        script_thread.run_on_member = set_up
        threading.Thread = FastThread
        with pytest.raises(SystemExit):
            script_thread.ScriptThread(None, directory).start()
        return signal.getsignal(signal.SIGUSR2)

    return in_fork(load)


def test_set_up_may_install_a_signal_handler_at_once(call, tmp_path):
    assert call(handler_after_fast_set_up, tmp_path) == signal.SIG_DFL
