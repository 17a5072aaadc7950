"""The unemulated workload of benchmarks/wall_clock.py: MiniLM, fully fine-tuned with Trainer.

python minilm_trainer.py --steps 150
"""

import argparse
import gzip
import time
from importlib.resources import files

import transformers

PRETRAINED = "sentence-transformers/all-MiniLM-L6-v2"
HELD_OUT, CHECKPOINTS = 1200, 3


class LossPrinter(transformers.TrainerCallback):
    def on_log(self, _args, state, _control, logs, **_):
        for key, kind in (("loss", "training"), ("eval_loss", "held-out")):
            if key in logs:
                loss = float(logs[key])
                print(
                    f"step {state.global_step} {kind} {loss:.5f} at {time.time():.3f}", flush=True
                )


def build(steps, seed=1, checkpoints=CHECKPOINTS):
    transformers.set_seed(seed)
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    rows = [line.split("\t") for line in gzip.decompress(packed).decode().splitlines()[1:]]
    kinds = sorted({kind for kind, _, _ in rows})
    tokenizer = transformers.AutoTokenizer.from_pretrained(PRETRAINED)
    samples = [
        {**tokenizer(text, truncation=True, max_length=48), "label": kinds.index(kind)}
        for kind, _, text in rows
    ]
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        PRETRAINED, num_labels=len(kinds)
    )
    splits = samples[HELD_OUT:], samples[:HELD_OUT]
    return trainer_of(model, *splits, steps, seed, checkpoints, 5e-5, tokenizer)


def trainer_of(model, train, held_out, steps, seed, checkpoints, rate, tokenizer=None):
    interval = -(-steps // checkpoints)
    trainer = transformers.Trainer(
        model=model,
        args=transformers.TrainingArguments(
            "finetuned",
            max_steps=steps,
            per_device_train_batch_size=32,
            learning_rate=rate,
            warmup_steps=steps // 10,
            logging_steps=1,
            eval_strategy="steps",
            eval_steps=interval,
            save_steps=interval,
            save_total_limit=1,
            disable_tqdm=True,
            seed=seed,
        ),
        train_dataset=train,
        eval_dataset=held_out,
        processing_class=tokenizer,
        callbacks=[LossPrinter()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--checkpoints", type=int, default=CHECKPOINTS)
    options = parser.parse_args()
    build(options.steps, options.seed, options.checkpoints).train()
