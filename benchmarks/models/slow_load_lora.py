"""The workload ``slow-load-lora`` of benchmarks/wall_clock.py: ``real-lora`` with a slow load.

python slow_load_lora.py --steps 120
torchrun --nproc-per-node 2 slow_load_lora.py --steps 120 --accumulation 1
"""

import argparse
import time

import real_lora_trainer as lora

LOAD_S = 60
"""Each process waits this long, as for the weights of a large model on a slow disk."""

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--accumulation", type=int, default=2, help="batches per process and step")
    options = parser.parse_args()
    time.sleep(LOAD_S)
    lora.run(lora.build(options.steps, options.seed, options.accumulation))
