"""--fastest with ranks."""

import json
import shutil
from pathlib import Path

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_p2p.cluster.ranks.exchange_choice import (
    REVIEW_PASSES,
    Exchange,
    StepCosts,
    choose_exchange,
)
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen
from tests.support.relay_network import RelayNetwork

VALUES = {0: 1024, 4: 16, 8: 32, 16: 64, 32: 128, 64: 256, 128: 512}


def choices(transfer_us):
    found, costs = [Exchange()], StepCosts(1000, transfer_us, VALUES)
    for steps in REVIEW_PASSES[:9]:
        found.append(choose_exchange(costs, steps, found[-1]))
    return found[1:]


def test_a_fast_network_stays_exact_and_a_moderate_one_gets_only_int8():
    assert set(choices(100)) == {Exchange()}
    assert set(choices(800)) == {Exchange(is_int8=True)}


def test_the_compression_grows_with_the_steps_up_to_its_limit():
    assert [one.rank for one in choices(10**6)] == [0, 0, 128, 64, 32, 16, 8, 8, 8]


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_slow_links_keep_the_loss_and_all_ranks_have_equal_weights(greedw, tmp_path, monkeypatch):
    pytest.importorskip("torch")
    shutil.copy(Path(__file__).parent / "samples" / "lossy_exchange.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    network = RelayNetwork("ab")
    cluster = LocalCluster("ab", environment=ENVIRONMENT, network=network, popen=ForkedPopen)
    with closing(cluster):
        cluster.start()
        cluster.form()
        network.limit("b", 5)
        options = "--state-dir", cluster.first.state_dir, "--ranks", "all", "--fastest"
        done = greedw("run", *options, "lossy_exchange.py", limit_s=2 * WAIT_S)

    assert list(map(json.loads, done.out.splitlines())) == [
        ["dense", pytest.approx(1, abs=0.02), True],
        ["adapter", pytest.approx(1, abs=0.02), True],
    ], done
    assert "low-rank gradients" in done.err
    assert done.code == 1
    assert "--fastest does not support a sharded model or optimizer" in done.err
