"""Sums vectors through the daemon without PyTorch: plain_sums.py SUMS [FAULT].

Rank 1 has the fault at the third step. 0 sums means: until the file "enough" exists. The file
"times" can state each node's time for one rank's step, as in {"a": 1000}. With the file
"large", every step sums 1.2 MB.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import numpy as np

from greedw_cli.scripts.rank_start.start_records import HookSettings
from greedw_daemon.ranks.connection import SumConnection
from greedw_p2p.cluster.ranks.sums import RankUsage, SumKind
from greedw_p2p.record import unpack

scratch = Path(os.get_exec_path()[0]).parent
settings = unpack((scratch / "settings").read_bytes(), HookSettings).rank
connection, rank = SumConnection(settings), settings.rank
count, fault = int(sys.argv[1]), "".join(sys.argv[2:]) if rank == 1 else ""
digest, step, is_enough = hashlib.sha256(), 0, False
name = settings.machines[rank]
times_us = json.loads(Path("times").read_text()) if Path("times").exists() else {}
busy_us = times_us.get(name, 0) * settings.machines.count(name)


def vector(of, size):
    return np.random.default_rng([of, step]).random(size, np.float32)


while not is_enough:
    step += 1
    size = 300_000 if Path("large").exists() else (16, 5_000, 300_000)[step % 3]
    if step == 3 and (fault == "crash" or (fault == "crash-once" and not settings.restarts)):
        sys.exit("out of \x1b[31mluck")
    if step == 3 and fault == "exit":
        sys.exit()
    if step == 3 and fault == "other":
        size = 1_000_000
    if step == 3 and sys.argv[2:] == [f"full-{rank}"] and settings.machines.count(name) > 1:
        sys.exit("torch.OutOfMemoryError: CUDA out of memory")
    time.sleep(0.01)
    connection.usage = RankUsage(step if times_us else 0, step * busy_us)
    own = np.frombuffer(connection.input, np.float32)[:size]
    own[:] = vector(rank, size)
    own[0] = rank == 0 and (step == count or (not count and os.path.exists("enough")))
    connection.begin(SumKind.FLOAT32, own.nbytes, f"a sum of {size} values")
    # Each step has a second sum in flight, whose result differs in every step.
    np.frombuffer(connection.input, np.int64)[:8] = step << rank
    connection.begin(SumKind.BITS, 64, "the step's number")
    data, lost = connection.finish(300)
    numbers, missing = connection.finish(300)
    present = (one for one in range(settings.world_size) if one not in missing)
    assert set(numbers.cast("q")) == {sum(step << one for one in present)}, f"sum {step} is wrong"
    result = np.frombuffer(data, np.float32)
    expected = sum(vector(one, size) for one in range(settings.world_size) if one not in lost)
    assert np.allclose(result[1:], expected[1:]), f"sum {step} is wrong"
    digest.update(result)
    is_enough = result[0] > 0
    sys.stdout.write(f"step {step} lost {lost} {digest.hexdigest()}\n")
