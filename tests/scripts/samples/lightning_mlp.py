"""A classifier with Lightning, whose loss depends on the epoch."""

import sys

import lightning
import torch
import torchmetrics
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from points import finish, has, network, points
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.losses = network(), []
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        weights = torch.tensor([1.0, 3.0]) if has("--class-weights") else None
        smoothing = 0.2 / (1 + self.current_epoch)
        loss = cross_entropy(logits, batch[1], weights, label_smoothing=smoothing)
        self.log("train_loss", loss)
        self.log("train_accuracy", self.accuracy(logits, batch[1]))
        self.losses.append(loss.detach())
        return loss

    def on_train_epoch_end(self):
        print(f"epoch {self.current_epoch} mean {torch.stack(self.losses).mean():.6f}")
        self.losses.clear()

    def validation_step(self, batch, batch_idx):
        loss = cross_entropy(self.net(batch[0]), batch[1])
        self.log("val_loss", loss)
        print(f"step {self.global_step} held-out {loss:.6f}")

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


class SkippingClassifier(Classifier):
    """Skips the first batch, single batches of a step, four steps in a row, and the last step."""

    def training_step(self, batch, batch_idx):
        if has("--breakpoint"):
            breakpoint()
        if batch_idx == 0 or batch[1].sum() > 9 or self.global_step in {2, 3, 4, 5, 11}:
            return None
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        pass


lightning.seed_everything(1)
train, test = points()
order = torch.Generator().manual_seed(2)
trainer = lightning.Trainer(
    max_epochs=3,
    accumulate_grad_batches=3,
    gradient_clip_val=0.5,
    val_check_interval=4,
    log_every_n_steps=1,
    logger=CSVLogger(sys.argv[1]),
    callbacks=[ModelCheckpoint(sys.argv[1], "{step}", save_top_k=-1, save_on_train_epoch_end=True)],
    enable_progress_bar=False,
    enable_model_summary=False,
    accelerator="cpu",
)
model = SkippingClassifier() if has("--skip") else Classifier()
trainer.fit(
    model,
    DataLoader(train, 16, shuffle=not has("--resume"), generator=order),
    DataLoader(test, 64),
    ckpt_path=f"{sys.argv[1]}/step=4.ckpt" if has("--resume") else None,
)
finish(model, trainer.optimizers[0])
