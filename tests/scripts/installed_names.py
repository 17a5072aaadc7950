"""A program that fails unless every row of the table of private names has been found.

A run examines only the modules and objects of its script. This program imports all modules of the
table, and creates an object of each listed class. It has its own process because of these imports.
"""

from importlib import import_module
from unittest import mock

import datasets
import tokenizers
import torch
import transformers

from greedw_p2p.scripts.libraries import library_checks
from greedw_p2p.scripts.libraries.private_names import PRIVATE_NAMES, OwnerKind, RunKind

ARGUMENTS = {"output_dir": "out", "use_cpu": True, "report_to": "none", "max_steps": 1}


def torch_objects():
    model = torch.nn.Linear(1, 1)
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    yield torch.nn.parallel.DistributedDataParallel(model)
    torch.distributed.destroy_process_group()
    yield torch.optim.SGD(model.parameters())
    yield torch.compile(model, backend="eager")


def lightning_objects(package, fabric):
    lightning = import_module(package)
    loggers = import_module(f"{package}.loggers")
    yield lightning.Trainer(accelerator="cpu", logger=False)
    yield lightning.callbacks.ModelCheckpoint()
    yield lightning.strategies.DDPStrategy()
    yield import_module(f"{fabric}.strategies").DDPStrategy()
    yield loggers.CSVLogger("logs").experiment
    if hasattr(lightning.callbacks, "WeightAveraging"):
        yield lightning.callbacks.WeightAveraging()
    with mock.patch.object(loggers.wandb, "_WANDB_AVAILABLE", new=True):  # it is not installed
        yield loggers.WandbLogger()


def language_model(head="LMHeadModel"):
    sizes = {"vocab_size": 2, "n_embd": 4, "n_layer": 1, "n_head": 1, "num_labels": 1}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, pad_token_id=0)
    return getattr(transformers, f"GPT2{head}")(config)


def trained_trainer():
    arguments = transformers.TrainingArguments(**ARGUMENTS, bf16=True, save_strategy="no")
    samples = [{"input_ids": [1, 1], "labels": [1, 1]}]
    trainer = transformers.Trainer(language_model(), arguments, train_dataset=samples)
    trainer.train()
    return trainer


def trl_trainers():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0, "a": 1}, "a"))
    special = dict.fromkeys(("bos_token", "eos_token", "pad_token"), "end")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special)
    pair = {"prompt": "a", "chosen": "a", "rejected": "a"}
    for name, module, sample in (
        ("SFT", "trl", {"text": "a"}),
        ("DPO", "trl", pair),
        ("Reward", "trl", pair),
        ("KTO", "trl", {"prompt": "a", "completion": "a", "label": True}),
        ("CPO", "trl.experimental.cpo", pair),
        ("ORPO", "trl.experimental.orpo", pair),
    ):
        classes = import_module(module)
        head = "ForSequenceClassification" if name == "Reward" else "LMHeadModel"
        reference = {"ref_model": language_model()} if name in {"DPO", "KTO"} else {}
        yield getattr(classes, f"{name}Trainer")(
            model=language_model(head),
            args=getattr(classes, f"{name}Config")(**ARGUMENTS, bf16=False),
            train_dataset=datasets.Dataset.from_list([sample] * 2),
            processing_class=tokenizer,
            **reference,
        )


def main():
    for row in PRIVATE_NAMES:
        is_submodule = row.owner.kind is OwnerKind.PACKAGE
        import_module(f"{row.owner.module}.{row.path}" if is_submodule else row.owner.module)
    objects = [
        iter(torch.utils.data.DataLoader([0], num_workers=1)),
        *torch_objects(),
        *lightning_objects("lightning.pytorch", "lightning.fabric"),
        *lightning_objects("pytorch_lightning", "lightning_fabric"),
        *trl_trainers(),
        trained_trainer(),
    ]
    library_checks.LibraryCheck(~RunKind(0)).check_imported()
    for row in filter(library_checks._applies, PRIVATE_NAMES):
        if row.owner.kind is OwnerKind.INSTANCE and row.owner.create is None:
            instances = [one for one in objects if library_checks._is_instance(one, row.owner)]
            assert instances, f"no object of {row.owner.module}'s {row.owner.class_name}"
            # The last transformers.Trainer is the one that has trained.
            assert library_checks._has_path(instances[-1], row), row


if __name__ == "__main__":
    main()
