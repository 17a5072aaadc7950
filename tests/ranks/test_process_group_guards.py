"""The process group's guards and failures, with a simulated second rank."""

import json
import subprocess
import sys
from fnmatch import fnmatchcase

from tests.ranks.comparison import SAMPLES, WAIT_S, needs

pytestmark = needs("torch")

SEPARATE = "refused: each rank trains a separate copy of the model: the script has taken "
NO_EXCHANGE = "note: the ranks have exchanged no gradients or weights in 20 optimizer steps*"
LOST = "raised: the run cannot continue without rank 1 on b: "

OUTCOMES = {
    "no_group": [
        SEPARATE + "21 optimizer steps without a process group",
        "Omit --ranks*greedw.train(*",
    ],
    "no_group_or_optimizer": [SEPARATE + "21 *", "Omit --ranks*greedw.train(*torch.optim.SGD*"],
    "local_sgd_without_optimizer": [NO_EXCHANGE],
    "only_metrics": [NO_EXCHANGE, SEPARATE + "1,001 optimizer steps without exchanging*"],
    "bypassed_ddp": [SEPARATE + "5 optimizer steps without exchanging*"],
    "warm_up_and_probe": [],
    "own_gradient_exchange": [],
    "own_local_sgd": [NO_EXCHANGE],
    "optimized_inputs": [],
    "equal_samples": ["note: warning: all ranks have computed the same gradient*"],
    "scaled_loss": ["scaled all_reduce, all_reduce"],
    "sampler_with_local_rank": ["accepted", "refused: its DistributedSampler has rank=0*"],
    "spawned": ["refused: * with world_size=4, but runs as rank 0 of 2"],
    "unsupported_call": ["raised: * support send and isend", "refused: * support send and isend"],
    "unknown_release": ["refused: PyTorch 2.* on a lacks *._new_process_group_helper(*"],
    "launcher_as_library": ["started"],
    "failure_under_a_launcher": ["exit 7"],
    "lost_with_ddp": ["?6.0, 3.0, 8.0?", "raised: rank 1 on b is lost, * broadcast(src=1) *"],
    "lost_before_all_to_all": ["raised: rank 1 on b is lost, * all_to_all of float32 values"],
    "lost_without_ddp": [LOST + "the script has no DistributedDataParallel model*"],
    "lost_with_zero": [LOST + "it held a shard*"],
    "lost_before_reduce_scatter": [LOST + "it held a shard*"],
    "lost_with_gathered_weights": [LOST + "it held a shard*"],
    "lost_with_own_head": [LOST + "the script trains parameters outside*"],
    "timeout": 3 * ["*all_reduce(sum) in group 1 of 2 float32 values timed out after 0.01 s*"],
    "overlap": ["[2-4] buckets"],
    "separate_tensors": ["2 open: ?0.0, 2.0, 4.0?"],
    "shared_memory": ["1 open: ?4.0, 4.0?"],
    "with_callback": ["1 open: ?0.0, 2.0, 4.0?"],
    "late_callback": ["raised: *does not support a collective in a callback that was added*"],
    "busy_time": ["?100, 100? us"],
    "large_tensor": ["2 open: ?2.0?"],
    "half_precision": ["?2000, 4000? bytes"],
    "callbacks": ["before, broadcast, broadcast, after"],
}


def test_each_script_gets_its_error_and_correct_scripts_get_none():
    command = sys.executable, SAMPLES / "mirrored_rank.py", *OUTCOMES
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)

    assert done.returncode == 0, done.stderr
    reports = [json.loads(line) for line in done.stdout.splitlines()]
    for case, patterns in OUTCOMES.items():
        found = [text for name, text in reports if name == case]
        assert len(found) == len(patterns), (case, found)
        assert all(map(fnmatchcase, found, patterns)), (case, found)
