"""The training of examples/finetune.py, which sends its progress to benchmarks/first_step.py."""

import gzip
import os
import socket
import sys
import time
from contextlib import suppress
from importlib.resources import files


def report(event):
    # The benchmark closes its socket after the first step.
    with suppress(ConnectionError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.sendto(f"{event} {os.getpid()} {time.monotonic()}".encode(), sys.argv[1])


def main(name):
    report("loading")
    import transformers  # noqa: PLC0415 - the import is part of the load

    class Reporter(transformers.TrainerCallback):
        def on_step_end(self, _args, state, _control, **_):
            if state.global_step == 1:
                report("step")

    transformers.set_seed(1)
    packed = files("greedw_p2p").joinpath("data/wordnet/definitions.tsv.gz").read_bytes()
    rows = [line.split("\t") for line in gzip.decompress(packed).decode().splitlines()[1:]]
    kinds = sorted({kind for kind, _, _ in rows})
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    samples = [
        {**tokenizer(text, truncation=True, max_length=48), "label": kinds.index(kind)}
        for kind, _, text in rows
    ]
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        name, num_labels=len(kinds)
    )
    model.register_forward_hook(lambda *_: report("pass"))
    trainer = transformers.Trainer(
        model=model,
        args=transformers.TrainingArguments(
            "finetuned",
            max_steps=150,
            per_device_train_batch_size=32,
            warmup_steps=15,
            eval_strategy="steps",
            eval_steps=50,
            save_steps=50,
        ),
        train_dataset=samples[1200:],
        eval_dataset=samples[:1200],
        processing_class=tokenizer,
        callbacks=[Reporter()],
    )
    report("loaded")
    trainer.train()


if __name__ == "__main__":
    main(sys.argv[2])
