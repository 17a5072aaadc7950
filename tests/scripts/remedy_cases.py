"""Scripts that greedw does not share, each with its printed remedy and the edit that follows it.

A line of a script that starts with ``-`` is only in the refused version, and one with ``+`` only in
the corrected version. ``samples/trainings.py`` has the names that the scripts use.
"""

import re
from textwrap import dedent
from typing import NamedTuple

PRELUDE = """\
import os, sys, greedw, numpy, torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset
from trainings import X, Y, data, fit, hits, loop, loss, model, sgd, steps, train
"""


class Case(NamedTuple):
    """``obstacle`` and ``remedy`` are parts of the messages. The remedy may add ``options``.

    ``start`` has the options of the refused run, which decide the check that comes first. Both
    may end with a launcher. If the remedy ``keeps_change``, a further job must follow that change.
    """

    obstacle: str
    remedy: str
    script: str
    options: str = ""
    start: str = "--together"
    keeps_change: bool = False
    prelude: str = PRELUDE

    def source(self, *, is_corrected: bool) -> str:
        omitted = "-" if is_corrected else "+"
        kept = re.sub(rf"(?m)^ +[{omitted}] .*\n", "", self.script)
        return self.prelude + dedent(re.sub(r"(?m)^( +)[-+] ", r"\1  ", kept))


METRICS = '`return loss, {"correct": predicted == labels}`, and add up step.sums["correct"]'
BUFFER = "in a buffer of the model (register_buffer), and pass --micro-batch"
COUNTED_BUFFER = """
    - model.register_buffer("correct", torch.zeros(()))
      def counting(model, batch):
    -     model.correct += hits(model, batch).sum()
    -     return loss(model, batch)
    +     return loss(model, batch), {"correct": hits(model, batch)}
      loop(counting, accumulate=ACCUMULATE)
"""

STATE = {
    "count that is still 0": Case("changed correct inside its step", METRICS, """
          correct = 0
          def counting(model, batch):
        -     global correct
        -     correct += hits(model, batch).sum().item()
        -     return loss(model, batch)
        +     return loss(model, batch), {"correct": hits(model, batch)}
          for step in steps(counting):
        +     correct += step.sums["correct"]
              print(step.number)
    """),
    "counted errors": Case("changes and uses the variable errors", METRICS, """
          errors = 0
          def counting(model, batch):
        -     global errors
        -     errors += (~hits(model, batch)).sum().item()
        -     return loss(model, batch)
        +     return loss(model, batch), {"errors": ~hits(model, batch)}
          for step in steps(counting):
        +     errors += step.sums["errors"]
              print(step.number)
    """, start=""),
    "counted and printed variable": Case("each step stores a value in seen", METRICS, """
          seen = []
          def counting(model, batch):
        -     seen.append(hits(model, batch).sum().item())
        -     return loss(model, batch)
        +     return loss(model, batch), {"correct": hits(model, batch)}
          for step in steps(counting):
        +     seen.append(step.sums["correct"])
              print(sum(seen))
    """),
    "log in the loss": Case("the loss writes the file log", "or in the loop's body", """
          def logging_loss(model, batch):
              value = loss(model, batch)
        -     print(value.item(), file=open("log", "a"))
              return value
          for step in steps(logging_loss):
              print(step.loss, file=open("log", "a"))
    """, start=""),
    "counted buffer": Case("stay whole", METRICS, COUNTED_BUFFER.replace("ACCUMULATE", "1")),
    "counted buffer, accumulated": Case(
        "each batch updates", METRICS, COUNTED_BUFFER.replace("ACCUMULATE", "2")
    ),
    "torchmetrics in a loop": Case("changes accuracy._update_count", METRICS, """
        - import torchmetrics
        - accuracy = torchmetrics.MeanMetric()
          def counting(model, batch):
        -     accuracy.update(hits(model, batch).float())
        -     return loss(model, batch)
        +     return loss(model, batch), {"correct": hits(model, batch)}
          loop(counting)
    """),
    "metric of a whole batch": Case("needs a whole batch", "value for each sample or token", """
          def measuring(model, batch):
              positives = hits(model, batch)[batch[1] == 1]
        -     return loss(model, batch), {"recall": positives.float().mean()}
        +     return loss(model, batch), {"recall": positives}
          loop(measuring)
    """),
    "rare metric": Case("not always return the same metrics", "each one for every batch", """
          def measuring(model, batch):
              is_rare = batch[0][:, 0] == X[26, 0]
              metrics = {"rare": hits(model, batch)[is_rare]}
        -     return loss(model, batch), metrics if is_rare.any() else {}
        +     return loss(model, batch), metrics
          loop(measuring)
    """),
    "counted attribute": Case("changed correct of the model", "with a torchmetrics metric", """
          import torchmetrics
          class Hooks:
              def build(self):
        -         self.correct = 0
        +         self.correct = torchmetrics.SumMetric()
              def training_step(self, batch):
        -         self.correct += hits(self.net, batch).sum().item()
        +         self.correct.update(hits(self.net, batch).sum())
                  return loss(self.net, batch)
              def on_train_epoch_end(self):
        -         print(self.correct)
        +         print(self.correct.compute())
          fit(Hooks)
    """),
    "stored predictions": Case("fills self.outputs", "such as Accuracy or MeanMetric", """
          import torchmetrics
          class Hooks:
              def build(self):
        -         self.outputs = []
        +         self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
              def training_step(self, batch):
        -         self.outputs.append(hits(self.net, batch))
        +         self.accuracy.update(self.net(batch[0]), batch[1])
                  return loss(self.net, batch)
              def on_train_epoch_end(self):
        -         print(torch.cat(self.outputs).float().mean())
        +         print(self.accuracy.compute())
          fit(Hooks)
    """),
    "metric with a list": Case("its state is a list", "AUROC(thresholds=100)", """
          import torchmetrics
          class Hooks:
              def build(self):
        -         self.area = torchmetrics.AUROC("binary")
        +         self.area = torchmetrics.AUROC("binary", thresholds=100)
              def training_step(self, batch):
                  self.area.update(self.net(batch[0]).softmax(1)[:, 1], batch[1])
                  return loss(self.net, batch)
              def on_train_epoch_end(self):
                  print(self.area.compute())
          fit(Hooks)
    """),
    "running metric": Case("depends on the earlier batches", "call the metric instead", """
          import torchmetrics
          class Hooks:
              def build(self):
                  self.error = torchmetrics.MeanSquaredError()
              def training_step(self, batch):
                  output, target = self.net(batch[0]), batch[0][:, :2].contiguous()
        -         self.error.update(output, target)
        -         return loss(self.net, batch) + self.error.compute().detach()
        +         return loss(self.net, batch) + self.error(output, target)
          fit(Hooks)
    """),
    "state of the loss": Case("gives another result for the same samples", BUFFER, """
        - model.calls = 0
        + model.register_buffer("calls", torch.zeros(()))
          def warming(model, batch):
              model.calls += 1
              return loss(model, batch) * (1 - 0.9**model.calls)
          loop(warming)
    """, "--micro-batch 4"),
    "average per batch": Case("each batch updates", "AveragedModel, and update it after each", """
        - model.register_buffer("average", torch.zeros(2))
        + rule = torch.optim.swa_utils.get_ema_multi_avg_fn(0.9)
        + average = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=rule)
          def averaging(model, batch):
        -     model.average.lerp_(model[2].bias.detach(), 0.1)
              return loss(model, batch)
          for step in steps(averaging, accumulate=2):
        +     average.update_parameters(model)
              pass
    """),
    "late generator": Case("creates a random number", "PyTorch's global generator", """
        - model.rng = None
          def noisy(model, batch):
        -     model.rng = model.rng or numpy.random.default_rng(0)
        -     noise = torch.tensor(model.rng.normal(size=batch[0].shape)).float()
        +     noise = torch.randn_like(batch[0])
              return loss(model, (batch[0] + 0.1 * noise, batch[1]))
          loop(noisy)
    """),
    "written weights": Case("changes a trained parameter", "before the training call", """
        + model[0].weight.data.mul_(0.9)
          def shrinking(model, batch):
        -     model[0].weight.data.mul_(0.9)
              return loss(model, batch)
          loop(shrinking)
    """),
    "auxiliary gradient": Case("not proportional to the loss", "add auxiliary terms to the", """
          class Decay(torch.autograd.Function):
              forward = staticmethod(lambda context, x: x.clone())
              backward = staticmethod(lambda context, gradient: gradient + 0.1)
          def decayed(model, batch):
              logits = model(batch[0])
        -     return nn.functional.cross_entropy(Decay.apply(logits), batch[1])
        +     return nn.functional.cross_entropy(logits, batch[1]) + 0.1 * logits.mean()
          loop(decayed)
    """),
    "plain tensor": Case("a tensor that is not a parameter", "wrap it in torch.nn.Parameter", """
        - scale = torch.ones((), requires_grad=True)
        + scale = nn.Parameter(torch.ones(()))
          sgd.add_param_group({"params": [scale]})
          loop(lambda model, batch: loss(model, (batch[0] * scale, batch[1])))
    """),
}  # fmt: skip

DATA = {
    "list of batches": Case("is a list, not a DataLoader", "use one DataLoader", """
        - loop(loader=list(DataLoader(data, 8)))
        + loop(loader=DataLoader(data, 8))
    """),
    "two loaders": Case("not a DataLoader", "ConcatDataset combines", """
        - fit(loader=[DataLoader(data, 8), DataLoader(data, 8)])
        + fit(loader=DataLoader(ConcatDataset([data, data]), 8))
    """),
    "stream": Case("streaming data sets", "use a map-style data set", """
          rows = list(data)
        - class Rows(IterableDataset):
        -     __iter__ = lambda self: iter(rows)
        + class Rows(torch.utils.data.Dataset):
        +     __len__ = lambda self: len(rows)
        +     __getitem__ = lambda self, number: rows[number]
          loop(loader=DataLoader(Rows(), 8))
    """),
    "no batch size": Case("batch_size=None", "give the loader a batch size", """
        - loop(loader=DataLoader(list(DataLoader(data, 8)), None))
        + loop(loader=DataLoader(data, 8))
    """),
    "unequal batches": Case("vary in size", "use batches of one size", """
        - batches = [range(8), range(8, 12), range(12, 20)]
        + batches = [range(8), range(8, 16), range(16, 20)]
          loop(loader=DataLoader(data, batch_sampler=list(map(list, batches))))
    """),
    "filtering loader": Case("Filtering is not supported", "a plain DataLoader", """
          class Filtering(DataLoader):
              def __iter__(self):
                  return (batch for n, batch in enumerate(super().__iter__()) if n != 2)
        - fit(loader=Filtering(data, 8))
        + fit(loader=DataLoader(data, 8))
    """),
    "iterator": Case("takes items from the iterator", "let the data set return those", """
        - unlabeled = iter(torch.randn(100, 8, 4))
        + data = torch.utils.data.TensorDataset(X, Y, torch.randn(45, 4))
          def consistent(model, batch):
        -     return loss(model, batch) + model(next(unlabeled)).square().mean()
        +     return loss(model, batch) + model(batch[2]).square().mean()
          loop(consistent, DataLoader(data, 8))
    """),
    "batched reading": Case("__getitems__ returns other", "into collate_fn", """
          def scaled(rows):
              return [(x * len(rows), y) for x, y in rows]
        - class Rows(list):
        -     __getitems__ = lambda self, numbers: scaled([self[n] for n in numbers])
        - loop(loader=DataLoader(Rows(data), 8))
        + collate = lambda rows: torch.utils.data.default_collate(scaled(rows))
        + loop(loader=DataLoader(data, 8, collate_fn=collate))
    """),
    "unseeded samples": Case("differs from one call", "from random, numpy or torch", """
          class Noisy(list):
              def __getitem__(self, number):
        -         return X[number] + os.urandom(1)[0] / 256, Y[number]
        +         return X[number] + numpy.random.random(), Y[number]
          loop(loader=DataLoader(Noisy(data), 8))
    """),
    "unseeded field": Case("differ from one read", "draw from the global generators", """
          class Named(list):
              def __getitem__(self, number):
        -         return X[number], Y[number], os.urandom(1)[0]
        +         return X[number], Y[number], numpy.random.randint(256)
          loop(loader=DataLoader(Named(data), 8))
    """, start=""),
    "variable of the shell": Case("its initial weights differ", "with --env", """
          model[0].weight.data *= float(os.environ.get("".join(["SC", "ALE"]), 1))
          loop()
    """, "--env SCALE"),
}  # fmt: skip

LOOPS = {
    "own loop": Case("its own training loop", "scheduler=decay, accumulate=2, clip_norm=0.5", """
          loader, decay = DataLoader(data, 8), lr_scheduler.ExponentialLR(sgd, 0.9)
        - for number, batch in enumerate(loader, 1):
        -     (loss(model, batch) / 2).backward()
        -     if number % 2 == 0:
        -         nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        -         sgd.step()
        -         sgd.zero_grad()
        -         decay.step()
        + for step in greedw.train(
        +     model, loader, sgd, loss, epochs=3, scheduler=decay, accumulate=2, clip_norm=0.5
        + ):
        +     pass
    """),
    "earlier steps": Case("its own training loop before", "move those optimizer steps", """
        - loss(model, (X, Y)).backward()
        - sgd.step()
        - torch.save(model.state_dict(), "warm.pt")
        + model.load_state_dict(torch.load("warm.pt"))
          loop()
    """),
    "child process": Case("in a process of multiprocessing", "train in the main process", """
        - import multiprocessing
        - (process := multiprocessing.get_context("fork").Process(target=loop)).start()
        - process.join()
        + loop()
    """),
    "plateau": Case("cannot step ReduceLROnPlateau", "in the loop when step.ends_epoch", """
          plateau = lr_scheduler.ReduceLROnPlateau(sgd)
        - loop(scheduler=plateau)
        + for step in steps():
        +     if step.ends_epoch:
        +         plateau.step(step.loss)
    """),
    "scheduler in the body": Case("changes the learning rate", "pass scheduler=scheduler to", """
          scheduler = lr_scheduler.ExponentialLR(sgd, 0.9)
        - for step in steps():
        -     scheduler.step()
        + loop(scheduler=scheduler)
    """),
    "rate in the body": Case("changes the learning rate", "LambdaLR, and pass scheduler=", """
        - for step in steps():
        -     sgd.param_groups[0]["lr"] = 0.1 / (1 + step.number)
        + loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda number: 1 / (1 + number)))
    """),
    "evaluation within an epoch": Case("computed again", "--keep-every STEPS", """
          for step in steps():
              if step.number % 4 == 0:
                  print(loss(model, (X, Y)).item())
    """, "--keep-every 4"),
    "own clipping": Case("first gradient differs", "remove the hook or callback", """
          class Hooks:
              def on_before_optimizer_step(self, optimizer):
                  nn.utils.clip_grad_norm_(self.parameters(), 0.1)
        - fit(Hooks)
        + fit(gradient_clip_val=0.1)
    """),
    "late clipping": Case("used the gradients", "Lightning with gradient_clip_val", """
          class Hooks:
              def on_before_optimizer_step(self, optimizer):
                  if self.global_step > 7:
                      nn.utils.clip_grad_norm_(self.parameters(), 0.1)
        - fit(Hooks)
        + fit(gradient_clip_val=0.1)
    """),
    "short training": Case("too short for a hand-over", "run --together script.py", """
          loop()
    """, start=""),
    "changing variable": Case("has changed", BUFFER, """
        - model.weight = 1.0
        + model.register_buffer("weight", torch.ones(()))
          def fading(model, batch):
        +     model.weight *= 0.9
              return model.weight * loss(model, batch)
          for step in steps(fading):
        -     model.weight *= 0.9
              pass
    """, "--micro-batch 4"),
    "new term": Case("the loss has a new term", "with a coefficient of 0", """
          class Hooks:
              def training_step(self, batch):
                  total = loss(self.net, batch)
        -         if self.global_step == 8:
        -             total = total + self.net(batch[0]).square().mean()
        +         total = total + float(self.global_step == 8) * self.net(batch[0]).square().mean()
                  return total
          fit(Hooks)
    """),
    "in-batch negatives": Case("stay whole", "run --micro-batch 4 --together script.py", """
          def contrastive(model, batch):
              return -(model[0](batch[0]) @ batch[0].T).log_softmax(1).diagonal().mean()
          loop(contrastive, DataLoader(data, 8, drop_last=True))
    """, "--micro-batch 4"),
    "batch normalization": Case("stay whole", "drop_last=True, and run: greedw run --micro-b", """
          model[1] = nn.BatchNorm1d(4, affine=False)
        - loop(loader=DataLoader(data, 8))
        + loop(loader=DataLoader(data, 8, drop_last=True))
    """, "--micro-batch 4"),
    "single samples": Case("work for only 1", "more gradient accumulation", """
        - loop(loader=DataLoader(data, 1))
        + loop(loader=DataLoader(data, 1), accumulate=4)
    """),
}  # fmt: skip

FRAMEWORKS = {
    "LBFGS": Case("LBFGS is not supported", "use another optimizer", """
          class Hooks:
        -     configure_optimizers = lambda self: torch.optim.LBFGS(self.parameters())
        +     configure_optimizers = lambda self: torch.optim.Adam(self.parameters())
          fit(Hooks)
    """),
    "clipping by value": Case("clipping by value", "clip by norm", """
        - fit(gradient_clip_val=0.1, gradient_clip_algorithm="value")
        + fit(gradient_clip_val=0.1, gradient_clip_algorithm="norm")
    """),
    "reloaded loaders": Case("reload_dataloaders_every_n_epochs", "omit it", """
        - fit(reload_dataloaders_every_n_epochs=1)
        + fit()
    """),
    "endless training": Case("has no end", "set max_epochs or max_steps", """
        - fit(max_epochs=-1)
        + fit(max_epochs=-1, max_steps=18)
    """),
    "step with an iterator": Case("dataloader_iter", "take a batch", """
          class Hooks:
        -     def training_step(self, dataloader_iter):
        -         batch = next(dataloader_iter)[0]
        +     def training_step(self, batch):
                  return loss(self.net, batch)
          fit(Hooks)
    """),
    "changed batch": Case("on_train_batch_start changes", "to on_after_batch_transfer", """
          class Hooks:
        -     def on_train_batch_start(self, batch, index):
        +     def on_after_batch_transfer(self, batch, index):
                  batch[0] = 2 * batch[0]
                  return batch
          fit(Hooks)
    """),
    "training argument": Case("auto_find_batch_size", "omit it", """
        - train(auto_find_batch_size=True)
        + train()
    """),
    "own scheduler": Case("not a PyTorch LRScheduler", "LambdaLR", """
          class Decay:
              def step(self):
                  sgd.param_groups[0]["lr"] *= 0.9
        - train(scheduler=Decay())
        + train(scheduler=lr_scheduler.LambdaLR(sgd, lambda number: 0.9**number))
    """),
    "two backward passes": Case("backward 2 times", "return one loss from compute_loss", """
          class Hooks:
              def compute_loss(self, model, inputs, **_):
                  penalty = model(inputs["x"]).square().mean()
        -         self.accelerator.backward(penalty)
        -         return super().compute_loss(model, inputs)
        +         return super().compute_loss(model, inputs) + penalty
          train(Hooks)
    """),
}  # fmt: skip

SCHEDULE = "compute the rate only from the step's number"
WHOLE_BATCHES = "use --micro-batch {}, with gradient accumulation"
KEPT_STEP = "make that change at a kept step"

STEPS = {
    "no loss": Case("has returned no loss", 'a dict with the key "loss"', """
          class Hooks:
              def training_step(self, batch):
        -         return {"error": loss(self.net, batch)}
        +         return {"loss": loss(self.net, batch)}
          fit(Hooks)
    """),
    "skipped batches": Case("returned None for all", "remove the samples that are always", """
          X[::2] = torch.nan
        + data = torch.utils.data.TensorDataset(X[1::2], Y[1::2])
          class Hooks:
              def training_step(self, batch):
        -         if batch[0].isnan().any():
        -             return None
                  return loss(self.net, batch)
          fit(Hooks, DataLoader(data, 8))
    """),
    "skipped part": Case("None for a part of a batch", WHOLE_BATCHES.format(8), """
          class Hooks:
              def training_step(self, batch):
                  results = {False: loss(self.net, batch)}
                  return results.get(self.global_step == 4)
        - fit(Hooks)
        + fit(Hooks, accumulate_grad_batches=2)
    """, "--micro-batch 8"),
    "callback": Case("changes the number of steps", "remove it", """
          from lightning.pytorch.callbacks import GradientAccumulationScheduler
        - fit(callbacks=[GradientAccumulationScheduler({1: 2})])
        + fit()
    """),
    "several devices": Case("would use several devices", "give it devices=1", """
        - fit(devices=2)
        + fit(devices=1)
    """),
    "several GPUs": Case("would use several GPUs", "do not select several GPUs", """
          class Hooks:
              def train(self):
        -         self.args._n_gpu = 2
                  super().train()
          train(Hooks)
    """),
    "unskipped data": Case("ignore_data_skip", "omit it", """
        - train(ignore_data_skip=True)
        + train()
    """, start=""),
    "new term of a Trainer": Case("use of num_items_in_batch", "normalize it like the other", """
          class Hooks:
              def train(self):
                  self.model_accepts_loss_kwargs = True
                  super().train()
              def compute_loss(self, model, inputs, num_items_in_batch=None, **_):
                  logits, labels = model(inputs["x"]), inputs["labels"]
                  errors = nn.functional.cross_entropy(logits, labels, reduction="sum")
                  total = errors / num_items_in_batch
        -         if self.state.global_step == 8:
        -             total = total + logits.square().mean()
        +         penalty = logits.square().sum() / num_items_in_batch
        +         total = total + float(self.state.global_step == 8) * penalty
                  return total
          train(Hooks, [{"x": x, "labels": y} for x, y in data])
    """),
    "loss as a number": Case("not a tensor with one number", "return the mean over the batch", """
        - loop(lambda model, batch: loss(model, batch).item())
        + loop(lambda model, batch: loss(model, batch))
    """),
    "metric as a number": Case("no tensor of real numbers", "without item() or numpy()", """
          def measuring(model, batch):
        -     return loss(model, batch), {"correct": hits(model, batch).sum().item()}
        +     return loss(model, batch), {"correct": hits(model, batch)}
          loop(measuring)
    """),
    "numbered metric": Case("is no string", "use str()", """
        - loop(lambda model, batch: (loss(model, batch), {1: hits(model, batch)}))
        + loop(lambda model, batch: (loss(model, batch), {str(1): hits(model, batch)}))
    """),
    "many metrics": Case("too many values", "return fewer metrics", """
        - names = list(map(str, range(400)))
        + names = list(map(str, range(4)))
          def measuring(model, batch):
              return loss(model, batch), dict.fromkeys(names, hits(model, batch))
          loop(measuring, accumulate=6)
    """),
    "metric of the evaluation": Case("uses the earlier batches", "copy the value to a buffer", """
          import torchmetrics
          error = torchmetrics.SumMetric()
          error.update(1.0)
        + model.register_buffer("error", error.compute().clone())
          def weighted(model, batch):
        -     return error.compute() * loss(model, batch)
        +     return model.error * loss(model, batch)
          for step in steps(weighted):
              if step.number == 6:
                  error.update(loss(model, (X, Y)).item())
        +         model.error.copy_(error.compute())
    """, keeps_change=True),
    "metric of a Trainer": Case("changes accuracy._update_count", "in the evaluation, as with", """
          import torchmetrics
          accuracy = torchmetrics.MeanMetric()
          class Hooks:
              def compute_loss(self, model, inputs, **_):
        -         accuracy.update(hits(model, (inputs["x"], inputs["y"])).float())
                  return super().compute_loss(model, inputs)
          train(Hooks)
        + accuracy.update(hits(model, (X, Y)).float())
          print(accuracy.compute())
    """),
    "many generators": Case("too many random number generators", "keep one generator in an", """
          class Noisy(torch.utils.data.TensorDataset):
              def __getitem__(self, number):
        -         return X[number] + self.generators[number].normal(), Y[number]
        +         return X[number] + self.generator.normal(), Y[number]
          rows = Noisy(X, Y)
        - rows.generators = [numpy.random.default_rng(number) for number in range(100)]
        + rows.generator = numpy.random.default_rng(0)
          loop(loader=DataLoader(rows, 8))
    """),
    "large counter": Case("too large to restore", BUFFER, """
        - model.totals = numpy.zeros(2**18)
        + model.register_buffer("totals", torch.zeros(2**18))
          def counting(model, batch):
              model.totals[0] += 1
              return loss(model, batch)
          loop(counting)
    """, "--micro-batch 4"),
    "large state": Case("differs from one call", "buffer of the model, and pass --micro-batch", """
        - model.totals = numpy.zeros(2**18)
        + model.register_buffer("totals", torch.zeros(2**18))
          def counting(model, batch):
              model.totals[0] += 1
              return loss(model, batch) * (1 - 0.9 ** float(model.totals[0]))
          loop(counting)
    """, "--micro-batch 4"),
    "schedule with an iterator": Case("schedule reads or writes", SCHEDULE, """
          factors = [0.9**number for number in range(99)]
        - remaining = iter(factors)
        - loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda number: next(remaining)))
        + loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda number: factors[number]))
    """),
    "schedule of the time": Case("gives other values on them", SCHEDULE, """
          import time
        - loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda n: time.time() % 1 if n else 1))
        + loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda n: 0.9**n))
    """),
    "two schedules": Case("changes the learning rate", "ChainedScheduler combines several", """
          parts = [lr_scheduler.ExponentialLR(sgd, 0.9), lr_scheduler.StepLR(sgd, 1, 0.99)]
        - for step in steps(scheduler=parts[0]):
        -     parts[1].step()
        + loop(scheduler=lr_scheduler.ChainedScheduler(parts))
    """),
    "hook of the optimizer": Case("registered a hook on its optimizer", "remove that cause", """
          for step in steps():
              if step.number == 6:
        -         sgd.register_step_post_hook(lambda *_: print("updated"))
                  pass
    """),
    "hook of a gradient": Case("changed the hooks on its gradients", "remove that cause", """
          for step in steps():
              if step.number == 6:
        -         model[0].weight.register_hook(torch.sign)
                  pass
    """),
    "changed environment": Case("changed the environment variable", "remove that cause", """
          os.environ["FACTOR"] = "1"
          for step in steps(lambda *both: float(os.environ["FACTOR"]) * loss(*both)):
        -     os.environ["FACTOR"] = "2"
              pass
    """),
    "NaN in the first batch": Case("is not finite", "a NaN in", """
        - X[5, 0] = torch.nan
          loop()
    """),
    "NaN in a later batch": Case("is not finite", "a NaN in the data", """
        - X[29, 0] = torch.nan
          loop()
    """),
    "device of one machine": Case("cannot run the script", "choose its device and precision", """
          has_bfloat16 = "GREEDW_MEMBER" not in os.environ
        - if not has_bfloat16:
        -     raise RuntimeError("Current CUDA Device does not support bfloat16.")
          loop()
    """),
    "drifting state": Case("have computed another training", "Remove the state that differs", """
          def drifting(model, batch):
        -     if "GREEDW_MEMBER" in os.environ and (batch[0] == X[29]).all(1).any():
        -         os.environ["DRIFT"] = "2"
              return loss(model, batch) * float(os.environ.get("DRIFT", 1))
          loop(drifting)
    """, start="--without a"),  # the machine that has drifted must compute the compared step
}  # fmt: skip

LARGE_FILE = "sh -c 'head -c 8M /dev/zero > scales.bin; python $0'"
LONG_ROW = """
          rows = [(X[n % 45].repeat(1 + (n == 2321), 1), Y[n % 45]) for n in range(6000)]
          def collate(rows):
              inputs, labels = zip(*rows)
              return nn.utils.rnn.pad_sequence(inputs, batch_first=True), torch.stack(labels)
          loader = lambda: DataLoader(rows, 200, collate_fn=collate)
"""
"""The checks read only a part of these samples, and miss the long one."""

SAMPLES = {
    "sampler with an iterator": Case("it cannot be copied", "create its iterators", """
          class Cyclic(torch.utils.data.Sampler):
              def __init__(self):
        -         self.numbers = (number % 45 for number in range(999))
        +         self.first = 0
              def __len__(self):
                  return 40
              def __iter__(self):
        -         return (next(self.numbers) for _ in range(40))
        +         self.first += 40
        +         return (number % 45 for number in range(self.first - 40, self.first))
          loop(loader=DataLoader(data, 8, sampler=Cyclic()))
    """),
    "unseeded sampler": Case("draws other samples", "from random, numpy or torch", """
          class Shuffled(torch.utils.data.Sampler):
              def __len__(self):
                  return 45
              def __iter__(self):
        -         return iter(sorted(range(45), key=lambda _: os.urandom(4)))
        +         return iter(torch.randperm(45).tolist())
          loop(loader=DataLoader(data, 8, sampler=Shuffled()))
    """),
    "shrinking sampler": Case("the sampler has ended after", "keep its length constant", """
          class Shrinking(torch.utils.data.Sampler):
              size = 40
              def __len__(self):
                  return self.size
              def __iter__(self):
                  return iter(range(self.size))
          sampler = Shrinking()
          for step in steps(loader=DataLoader(data, 8, sampler=sampler)):
              if step.ends_epoch:
        -         sampler.size -= 8
                  pass
    """),
    "rebalanced batches": Case("vary in size", 'remove train_sampling_strategy="batch_reb', """
          rows = [{"x": x, "y": y, "length": 1 + n % 7 * 9} for n, (x, y) in enumerate(data)]
          options = {"gradient_accumulation_steps": 2}
        - options["train_sampling_strategy"] = "batch_rebalance"
          train(rows=[row | {"input_ids": torch.zeros(1)} for row in rows], **options)
    """),
    "endless loader": Case("does not open its sampler in each", "with persistent_workers=True", """
          class Repeating:
              def __init__(self, batches):
                  self.batches, self.sampler = batches, batches.sampler
              def __iter__(self):
                  while True:
                      yield from self.batches
          class Endless(DataLoader):
              def __init__(self, *arguments, **options):
                  super().__init__(*arguments, **options)
                  object.__setattr__(self, "batch_sampler", Repeating(self.batch_sampler))
                  self.iterator = super().__iter__()
              def __len__(self):
                  return len(self.batch_sampler.batches)
              def __iter__(self):
                  return (next(self.iterator) for _ in range(len(self)))
          options = {"num_workers": 1, "multiprocessing_context": "fork"}
        - fit(loader=Endless(data, 8, **options))
        + fit(loader=DataLoader(data, 8, persistent_workers=True, **options))
    """),
    "persistent workers": Case("persistent workers keep the", "set persistent_workers=False", """
          class Scaled(torch.utils.data.TensorDataset):
              scale = 1
              def __getitem__(self, number):
                  return self.scale * X[number], Y[number]
          rows, options = Scaled(X, Y), {"num_workers": 1, "multiprocessing_context": "fork"}
        - options["persistent_workers"] = True
          class Hooks:
              def on_train_epoch_end(self):
                  rows.scale = 2
          fit(Hooks, DataLoader(rows, 8, **options))
    """, keeps_change=True),
    "late padding": Case("a batch is padded", "Pad all samples to a fixed size", LONG_ROW + """
        + rows = [(nn.functional.pad(x, (0, 0, 0, 2 - len(x))), y) for x, y in rows]
          def pooled(model, batch):
              return loss(model, (batch[0].mean(1), batch[1]))
          list(greedw.train(model, loader(), sgd, pooled, epochs=1))
    """),
    "late ignored labels": Case("no longer a mean over", WHOLE_BATCHES.format(200), LONG_ROW + """
          def pooled(model, batch):
              kept = (batch[0] != 0).any(2)
              labels = torch.where(kept, batch[1][:, None], -100)
              return nn.functional.cross_entropy(model(batch[0]).flatten(0, 1), labels.flatten())
        - list(greedw.train(model, loader(), sgd, pooled, epochs=1))
        + list(greedw.train(model, loader(), sgd, pooled, epochs=1, accumulate=2))
    """, "--micro-batch 200"),
    "large data between kept steps": Case("cannot be corrected", KEPT_STEP, """
          table = numpy.ones(2**21, numpy.float32)
          class Scaled(list):
              def __getitem__(self, number):
                  return float(table[-1 - number]) * X[number], Y[number]
          for step in steps(loader=DataLoader(Scaled(data), 8)):
              if step.number == 4:
                  table[-20] = 2
    """, "--keep-every 4", keeps_change=True),
    "file of the set-up": Case("since the script's set-up has read", "content to another file", """
          class Scaled(torch.utils.data.TensorDataset):
              scale = 1 + int(numpy.fromfile("scales.bin", numpy.uint8)[0])
              def __getitem__(self, number):
                  return self.scale * X[number], Y[number]
          rows = Scaled(X, Y)
          for step in steps(loader=DataLoader(rows, 8)):
              if step.number == 6:
                  rows.scale = rows.scale + 1
        -         numpy.ones(2**23, numpy.uint8).tofile("scales.bin")
        +         numpy.ones(2**23, numpy.uint8).tofile("later.bin")
    """, LARGE_FILE, f"--together {LARGE_FILE}", keeps_change=True),
    "unsent file": Case("which the copy lacks", "--with sends files", """
          if "GREEDW_MEMBER" in os.environ:
              assert open(os.path.join("da" + "ta", "points" + ".txt")).read()
          loop()
    """, "--with data"),
}  # fmt: skip

CONVERSIONS = {
    "mixed precision": Case("Remove the GradScaler", "torch.bfloat16) inside loss_fn", """
          def reduced(model, batch):
        -     with torch.autocast("cpu", torch.float16):
        +     with torch.autocast("cpu", torch.bfloat16):
                  return loss(model, batch)
        - scaler = torch.amp.GradScaler("cpu", init_scale=4)
        - for batch in DataLoader(data, 8):
        -     scaler.scale(reduced(model, batch)).backward()
        -     scaler.step(sgd)
        -     scaler.update()
        -     sgd.zero_grad()
        + loop(reduced)
    """),
    "manual updates": Case("its own training loop", "with an optimizer, such as", """
        - for _ in range(30):
        -     for batch in DataLoader(data, 8):
        -         model.zero_grad()
        -         loss(model, batch).backward()
        -         for parameter in model.parameters():
        -             parameter.data -= 0.1 * parameter.grad
        + optimizer = torch.optim.SGD(model.parameters(), 0.1)
        + list(greedw.train(model, DataLoader(data, 8), optimizer, loss, epochs=3))
    """),
    "loop without a loader": Case("its own training loop", "for example of a TensorDataset", """
        - for batch in zip(X.split(8), Y.split(8)):
        -     loss(model, batch).backward()
        -     sgd.step()
        + loop(loader=DataLoader(torch.utils.data.TensorDataset(X, Y), 8))
    """),
    "loop with two loaders": Case("its own training loop", "returns a sample of each one", """
          def both(model, batch):
              return loss(model, batch[0]) + loss(model, batch[1])
        - loaders = DataLoader(data, 8), DataLoader(data, 8, shuffle=True)
        - for batch in zip(*loaders):
        -     both(model, batch).backward()
        -     sgd.step()
        + loop(both, DataLoader(torch.utils.data.StackDataset(data, data), 8))
    """),
    "loop with its own rate": Case("its own training loop", "rate of each step as torch.optim", """
        - for number, batch in enumerate(DataLoader(data, 8)):
        -     sgd.param_groups[0]["lr"] = 0.1 / (1 + number)
        -     loss(model, batch).backward()
        -     sgd.step()
        + loop(scheduler=lr_scheduler.LambdaLR(sgd, lambda number: 1 / (1 + number)))
    """),
    "loop with a rate per epoch": Case("remove your own call", 'scheduler_interval="epoch"', """
          decay = lr_scheduler.ExponentialLR(sgd, 0.9)
        - for _ in range(3):
        -     for batch in DataLoader(data, 8):
        -         loss(model, batch).backward()
        -         sgd.step()
        -     decay.step()
        + loop(scheduler=decay, scheduler_interval="epoch")
    """),
    "loop with a plateau": Case("Keep the step of ReduceLROnPlateau", "under step.ends_epoch", """
          plateau = lr_scheduler.ReduceLROnPlateau(sgd)
        - for batch in DataLoader(data, 8):
        -     loss(model, batch).backward()
        -     sgd.step()
        - plateau.step(loss(model, (X, Y)).item())
        + for step in steps():
        +     if step.ends_epoch:
        +         plateau.step(loss(model, (X, Y)).item())
    """),
    "loop that clips values": Case("its own training loop", "by the 2-norm, with clip_norm", """
        - for batch in DataLoader(data, 8):
        -     loss(model, batch).backward()
        -     nn.utils.clip_grad_value_(model.parameters(), 0.1)
        -     sgd.step()
        + loop(clip_norm=0.1)
    """),
}  # fmt: skip

LAUNCHERS = {
    "standard input": Case("from standard input", "run a Python file", """
          loop()
    """, start="--together sh -c 'python - < $0'"),
    "subprocess": Case("in a process of multiprocessing", "a Python file with subprocess", """
          import subprocess
          if sys.argv[1:]:
              loop()
          else:
        -     if os.fork():
        -         sys.exit(os.wait()[1] > 0)
        -     loop()
        +     subprocess.run([sys.executable, __file__, "child"], check=True)
    """),
    "second process": Case("another process of the command", "its own greedw run", """
          loop()
    """, start="--together sh -c 'python $0; python $0'"),
    "exec": Case("replaces its process with exec", "that it tests with --env", """
          if "".join(["SC", "ALE"]) not in os.environ:
              os.execv(sys.executable, [sys.executable, "-c", "pass"])
          loop()
    """, "--env SCALE"),
}  # fmt: skip

CASES = STATE | DATA | LOOPS | FRAMEWORKS | STEPS | SAMPLES | CONVERSIONS | LAUNCHERS

RANKS = "Run: greedw run --ranks all script.py"
PARALLEL_LOOP = """
          for batch in DataLoader(data, 8):
              loss(model, batch).backward()
              sgd.step()
"""

RANK_CASES = {
    "stream of a Trainer": Case("this machine reads the stream for all", RANKS, """
          class Rows(IterableDataset):
              __iter__ = lambda self: ({"x": x, "y": y} for x, y in data)
          train(rows=Rows())
    """, start=""),
    "stream of Lightning": Case("must split its stream by rank", RANKS, """
          class Rows(IterableDataset):
        -     __iter__ = lambda self: iter(data)
        +     __iter__ = lambda self: iter(list(data)[int(os.environ["RANK"]) : 44 : 2])
          fit(loader=DataLoader(Rows(), 8))
    """),
    "manual optimization": Case('strategy="ddp_find_unused_parameters_true"', RANKS, """
          class Hooks:
              def build(self):
                  self.automatic_optimization = False
              def training_step(self, batch):
                  for optimizer in self.optimizers():
                      with optimizer.toggle_model():
                          self.manual_backward(loss(self.net, batch))
                          optimizer.step()
                          optimizer.zero_grad()
              def configure_optimizers(self):
                  return [torch.optim.SGD(one.parameters(), 0.1) for one in self.net[::2]]
        - fit(Hooks)
        + fit(Hooks, strategy="ddp_find_unused_parameters_true")
    """),
    "online trainer": Case("reinforcement learning needs --ranks", RANKS, """
          train(type("GRPOTrainer", (), {}))
    """),
    "hook of Lightning": Case("registered a hook on its optimizer", RANKS, """
          class Hooks:
              def on_train_epoch_end(self):
                  sgd.register_step_post_hook(lambda *_: None)
          fit(Hooks)
    """),
    "memory of a worker": Case("has the memory to run the script alone", RANKS, """
          if "GREEDW_MEMBER" in os.environ:
              raise MemoryError
          fit()
    """),
    "Accelerate": Case("It uses Accelerate", RANKS, """
          import accelerate
          accelerator = accelerate.Accelerator()
          model, sgd, loader = accelerator.prepare(model, sgd, DataLoader(data, 8))
          for batch in loader:
              accelerator.backward(loss(model, batch))
              sgd.step()
    """),
    "optional process group": Case("It uses torch.distributed", RANKS, """
          from torch.nn.parallel import DistributedDataParallel
          if "RANK" in os.environ:
              torch.distributed.init_process_group("gloo")
              model = DistributedDataParallel(model)
    """ + PARALLEL_LOOP),
    "required process group": Case("needs the variables of torchrun", RANKS, """
          torch.distributed.init_process_group("gloo")
          model = nn.parallel.DistributedDataParallel(model)
    """ + PARALLEL_LOOP),
    "own rank": Case("from the variables RANK and WORLD_SIZE", RANKS, """
        - store = torch.distributed.HashStore()
        - torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        + rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        + torch.distributed.init_process_group("gloo", rank=rank, world_size=size)
          model = nn.parallel.DistributedDataParallel(model)
    """ + PARALLEL_LOOP),
    "spawned ranks": Case("multiprocessing.spawn can run as", "greedw run --ranks 2 script.py", """
          def main(rank):
              address = f"file://{os.path.abspath('store')}"
              torch.distributed.init_process_group("gloo", address, rank=rank, world_size=2)
              parallel = nn.parallel.DistributedDataParallel(model)
              for batch in DataLoader(data, 8):
                  loss(parallel, batch).backward()
                  sgd.step()
          if __name__ == "__main__":
              torch.multiprocessing.spawn(main, nprocs=2)
    """),
    "torchrun": Case("starts a process for each device", "Run: greedw run --ranks 2 sh -c", """
          torch.distributed.init_process_group("gloo")
          model = nn.parallel.DistributedDataParallel(model)
    """ + PARALLEL_LOOP, start="--together sh -c 'torchrun --nproc-per-node 2 $0'"),
    "MPI": Case("replace the MPI launcher", "with: greedw run --ranks all", """
          fit()
    """, "--ranks all", start="--together sh -c 'OMPI_COMM_WORLD_SIZE=2 python $0'"),
    "two optimizers": Case("as in a GAN", "adapt it to torchrun, and run it with --ranks all", """
        + torch.distributed.init_process_group("gloo")
          other = torch.optim.SGD(model[2].parameters(), 0.1)
        + model = nn.parallel.DistributedDataParallel(model)
    """ + PARALLEL_LOOP, "--ranks all"),
}  # fmt: skip
"""The corrected script runs with ``options``, or else with the printed command."""

HOST = "To run all of it on b: greedw run --on b script.py"

HOST_CASES = {
    "two optimizers": Case("as in a GAN", HOST, """
          other = torch.optim.SGD(model[2].parameters(), 0.1)
    """ + PARALLEL_LOOP, start=""),
    "unverifiable step": Case("a step on the first samples fails", HOST, """
          def refuse(gradient):
              assert len(gradient) >= 5
          def checked(model, batch):
              if (logits := model(batch[0])).requires_grad:
                  logits.register_hook(refuse)
              return nn.functional.cross_entropy(logits, batch[1])
          loop(checked)
    """, start=""),
}  # fmt: skip
