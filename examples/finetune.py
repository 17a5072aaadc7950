"""DistilBERT, fully fine-tuned with transformers.Trainer. Nothing here knows of greedw.

python finetune.py --steps 300
greedw run finetune.py --steps 300
"""

import argparse

from definitions import definitions
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    set_seed,
)

parser = argparse.ArgumentParser(description="Predict the category of a dictionary definition.")
parser.add_argument("--model", default="distilbert/distilbert-base-uncased")
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--output", default="finetuned")
options = parser.parse_args()

set_seed(1)
texts = definitions()
kinds = sorted({kind for kind, _ in texts})
tokenizer = AutoTokenizer.from_pretrained(options.model)
samples = [
    {**tokenizer(text, truncation=True, max_length=48), "label": kinds.index(kind)}
    for kind, text in texts
]
trainer = Trainer(
    model=AutoModelForSequenceClassification.from_pretrained(
        options.model, id2label=dict(enumerate(kinds))
    ),
    args=TrainingArguments(
        options.output,
        max_steps=options.steps,
        per_device_train_batch_size=32,
        learning_rate=5e-5,
        warmup_steps=options.steps // 10,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=100,
        save_steps=100,
        save_total_limit=1,
        load_best_model_at_end=True,
    ),
    train_dataset=samples[1200:],
    eval_dataset=samples[:1200],
    processing_class=tokenizer,
    compute_metrics=lambda found: {
        "accuracy": float((found.predictions.argmax(1) == found.label_ids).mean())
    },
)
trainer.train()
print(trainer.evaluate())
trainer.save_model()
