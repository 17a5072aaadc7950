"""Tests may rely on the order of a local cluster's members."""

import re

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen


@pytest.mark.slow
@pytest.mark.usefixtures("fork")
def test_each_daemon_is_admitted_before_the_next_one_joins():
    with closing(LocalCluster("acb", popen=ForkedPopen)) as cluster:
        cluster.start()
        cluster.form()
        log = cluster.first.log()

    events = re.findall(r'(redeemed|admitted)" (?:peer|member)=(\w+)', log)
    assert events == [("redeemed", "c"), ("admitted", "c"), ("redeemed", "b"), ("admitted", "b")]
