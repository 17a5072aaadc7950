"""The workload ``real-lora`` of benchmarks/wall_clock.py: LoRA on SmolLM2, with Trainer and PEFT.

python real_lora_trainer.py --steps 70
torchrun --nproc-per-node 2 real_lora_trainer.py --steps 70 --accumulation 1
"""

import argparse
import gzip
import os
import time
from importlib.resources import files
from pathlib import Path

import peft
import torch
import transformers

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH = 4
LENGTH = 32
HELD_OUT = 16
DEFINITIONS_MIN = 4000
# Enough for a single epoch. At an epoch's end, torchrun's ranks would repeat some samples.
DEFINITIONS_PER_STEP = 20
OUTPUT = "finetuned"


class LossPrinter(transformers.TrainerCallback):
    def on_log(self, _args, state, _control, logs, **_):
        for key, kind in (("loss", "training"), ("eval_loss", "held-out")):
            if key in logs and state.is_world_process_zero:
                loss = float(logs[key])
                print(
                    f"step {state.global_step} {kind} {loss:.5f} at {time.time():.3f}", flush=True
                )


class TimedCheckpoints(transformers.TrainerCallback):
    def __init__(self, interval_s):
        self.interval_s = interval_s
        self.due_s = time.monotonic() + interval_s

    def on_step_end(self, args, _state, control, **_):
        is_due = torch.tensor(time.monotonic() >= self.due_s)
        if args.world_size > 1:  # all ranks must save at the same step
            torch.distributed.broadcast(is_due, 0)
        if is_due:
            control.should_save = True
            self.due_s = time.monotonic() + self.interval_s


def last_checkpoint():
    # Trainer writes this file last, so an interrupted checkpoint lacks it.
    complete = (str(file.parent) for file in Path(OUTPUT).glob("checkpoint-*/trainer_state.json"))
    return max(complete, key=lambda path: int(path.rpartition("-")[2]), default=None)


def load_definitions(count):
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    lines = gzip.decompress(packed).decode().splitlines()[1 : 1 + count]
    return [line.split("\t")[2] + "\n" for line in lines]


def load_tokens(definitions):
    tokenizer = transformers.AutoTokenizer.from_pretrained(PRETRAINED)
    encoded = tokenizer(load_definitions(definitions))["input_ids"]
    return [token for definition in encoded for token in definition]


def load_samples(definitions):
    tokens = load_tokens(definitions)
    texts = (tokens[end - LENGTH : end] for end in range(LENGTH, len(tokens) + 1, LENGTH))
    return [{"input_ids": text, "labels": text} for text in texts]


def build(steps, seed=1, accumulation=2):
    transformers.set_seed(seed)
    samples = load_samples(max(DEFINITIONS_MIN, DEFINITIONS_PER_STEP * steps))
    return trainer_for(samples, steps, seed, accumulation)


def trainer_for(samples, steps, seed, accumulation, collate=None, **arguments):
    model = transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype=torch.float32)
    lora = peft.LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    trainer = transformers.Trainer(
        model=peft.get_peft_model(model, lora),
        args=transformers.TrainingArguments(
            OUTPUT,
            max_steps=steps,
            per_device_train_batch_size=BATCH,
            gradient_accumulation_steps=accumulation,
            learning_rate=5e-4,
            logging_steps=1,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
            ddp_find_unused_parameters=False,
            seed=seed,
            **arguments,
        ),
        data_collator=collate,
        train_dataset=samples[HELD_OUT:],
        eval_dataset=samples[:HELD_OUT],
        callbacks=[LossPrinter()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def run(trainer, checkpoint=None):
    trainer.train(resume_from_checkpoint=checkpoint)
    trainer.evaluate()
    exit_ranks()


def exit_ranks():
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
        # A rank sometimes hangs while it frees its process group, even after a barrier. Omitting
        # the interpreter's shutdown also favors torchrun, by less than a second.
        os._exit(0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--accumulation", type=int, default=2, help="batches per process and step")
    parser.add_argument("--save-seconds", type=float, help="save at this interval, and resume")
    options = parser.parse_args()
    trainer = build(options.steps, options.seed, options.accumulation)
    if options.save_seconds:
        trainer.add_callback(TimedCheckpoints(options.save_seconds))
    run(trainer, last_checkpoint() if options.save_seconds else None)
