"""The emulated GPU's copies, whose hooks replace functions of greedw and of PyTorch."""

import json
import os
import subprocess
import sys

import pytest

from contest.rows import MODELS

pytest.importorskip("torch")

SCRIPT = """
import json, pathlib, sys, time
import numpy as np, torch, torch.distributed as dist
from greedw_p2p.compute.pytorch.training import trainer  # a worker imports greedw before the script
import emulated_gpu, emulated_copies
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.flat_layout import FlatLayout, TrainedArray
from greedw_p2p.compute.pytorch import offloading, tensor_io
from greedw_p2p.compute.pytorch.training import local_sgd, low_rank, reductions
from types import SimpleNamespace as Object

found, slept = {}, []
time.sleep = slept.append

def note(name, _result=None):
    found[name] = slept.copy()
    slept.clear()

flat, values = FlatLayout.from_arrays((), [TrainedArray("w", (10,))]), torch.ones(10)
vector, state = np.zeros(flat.elements, np.float32), Object(device="cpu", buffers=Object(stored=0))
sink = reductions.VectorSink(flat, torch.device("cpu"), vector, lambda _: None)
note("gradient", sink.put(sink.target()))
for module in (trainer, low_rank):
    module.split_result(state, flat, [torch.from_numpy(vector)], must_copy=False)
note("results")
note("snapshot", list(tensor_io.pieces_of(values)))
note("checkpoint", (torch.save([{"w": values}], "file"), torch.load("file")))
DEVICE_TURN.open(pathlib.Path(), lambda _: None)
note("turn", (offloading.claim_device(values.device), DEVICE_TURN.release()))
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
emulated_copies.charge_all_reduces()
assert dist.all_reduce(values, async_op=True).get_future().wait()[0] is values
note("all-reduce")
json.dump(found | {"vector": vector.nbytes}, sys.stdout)
"""


@pytest.mark.slow
def test_each_copy_is_charged_by_its_bytes(tmp_path):
    variables = {"BENCHMARK_COPIES": "1,7", "PYTHONPATH": str(MODELS), "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        cwd=tmp_path, env=os.environ | variables, stdout=subprocess.PIPE, timeout=120, check=True,
    )  # fmt: skip
    found = json.loads(done.stdout)
    vector = found.pop("vector")
    assert found == {
        "gradient": [vector],
        "results": [vector, vector],
        "snapshot": [40],
        "checkpoint": [40, 40],
        "turn": [7, 7],
        "all-reduce": [40, 40],
    }
