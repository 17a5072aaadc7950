"""The workload ``lightning-lora`` of benchmarks/wall_clock.py: LoRA on SmolLM2, with Lightning.

python lightning_lora.py --steps 60
torchrun --nproc-per-node 2 lightning_lora.py --steps 60 --accumulation 1
"""

import argparse
import os
import time

import lightning
import peft
import real_lora_trainer as lora
import torch
import transformers
from torch.utils.data import DataLoader, DistributedSampler

LENGTH = 48


class LanguageModel(lightning.LightningModule):
    def __init__(self, steps):
        super().__init__()
        base = transformers.AutoModelForCausalLM.from_pretrained(
            lora.PRETRAINED, dtype=torch.float32
        )
        config = peft.LoraConfig(r=16, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
        self.model = peft.get_peft_model(base, config).train()
        self.steps = steps

    def forward(self, texts):
        return self.model(input_ids=texts, labels=texts).loss

    def training_step(self, batch, _index):
        loss = self(batch)
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([one for one in self.parameters() if one.requires_grad])
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, total_steps=self.steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class LossPrinter(lightning.Callback):
    def on_train_batch_end(self, trainer, _module, _outputs, _batch, index):
        if (index + 1) % trainer.accumulate_grad_batches == 0:
            report(trainer, "training", trainer.callback_metrics["loss"])


def report(trainer, kind, loss):
    if trainer.is_global_zero:
        print(f"step {trainer.global_step} {kind} {loss:.5f} at {time.time():.3f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--accumulation", type=int, default=2, help="batches per process and step")
    options = parser.parse_args()
    lightning.seed_everything(options.seed)
    tokens = lora.load_tokens(max(lora.DEFINITIONS_MIN, 30 * options.steps))
    texts = torch.tensor(tokens[: len(tokens) // LENGTH * LENGTH]).view(-1, LENGTH)
    texts = texts[torch.randperm(len(texts))]
    held_out, train = texts[: lora.HELD_OUT], texts[lora.HELD_OUT :]
    ranks, rank = int(os.environ.get("WORLD_SIZE", "1")), int(os.environ.get("RANK", "0"))
    sampler = DistributedSampler(train, ranks, rank, shuffle=False) if ranks > 1 else None
    model = LanguageModel(options.steps)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp" if ranks > 1 else "auto",
        num_nodes=ranks,
        max_steps=options.steps,
        accumulate_grad_batches=options.accumulation,
        gradient_clip_val=1.0,
        callbacks=[LossPrinter()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        use_distributed_sampler=False,
    )
    trainer.fit(model, DataLoader(train, lora.BATCH, sampler=sampler))
    with torch.no_grad():
        report(trainer, "held-out", model.eval()(held_out))
    lora.exit_ranks()
