"""The workload ``trl-lora`` of benchmarks/wall_clock.py: LoRA on SmolLM2, with TRL's SFTTrainer.

python trl_lora.py --steps 60
torchrun --nproc-per-node 2 trl_lora.py --steps 60 --accumulation 1
"""

import argparse

import datasets
import peft
import real_lora_trainer as lora
import torch
import transformers
import trl

DEFINITIONS_PER_TEXT = 3

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--accumulation", type=int, default=2, help="batches per process and step")
    options = parser.parse_args()
    transformers.set_seed(options.seed)
    count = DEFINITIONS_PER_TEXT * (lora.HELD_OUT + 2 * lora.BATCH * options.steps)
    definitions = lora.load_definitions(count)
    starts = range(0, count, DEFINITIONS_PER_TEXT)
    texts = ["".join(definitions[at : at + DEFINITIONS_PER_TEXT]) for at in starts]
    trainer = trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(lora.PRETRAINED, dtype=torch.float32),
        trl.SFTConfig(
            lora.OUTPUT,
            max_steps=options.steps,
            per_device_train_batch_size=lora.BATCH,
            per_device_eval_batch_size=options.accumulation * lora.BATCH,
            gradient_accumulation_steps=options.accumulation,
            gradient_checkpointing=False,
            learning_rate=5e-4,
            logging_steps=1,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
            bf16=False,
            ddp_find_unused_parameters=False,
            seed=options.seed,
        ),
        train_dataset=datasets.Dataset.from_dict({"text": texts[lora.HELD_OUT :]}),
        eval_dataset=datasets.Dataset.from_dict({"text": texts[: lora.HELD_OUT]}),
        peft_config=peft.LoraConfig(r=16, task_type="CAUSAL_LM"),
        callbacks=[lora.LossPrinter()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    lora.run(trainer)
