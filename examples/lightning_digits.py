"""An ordinary Lightning script. It runs with python and with greedw run."""

import lightning
import torch
from digits import images
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch):
        pixels, labels = batch
        loss = nn.functional.cross_entropy(self.layers(pixels), labels)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch):
        pixels, labels = batch
        self.log("accuracy", (self.layers(pixels).argmax(1) == labels).float().mean())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


lightning.seed_everything(1)
train, held_out = (
    TensorDataset(torch.tensor(pixels) / 255, torch.tensor(labels).long())
    for pixels, labels in images()
)
trainer = lightning.Trainer(max_epochs=2, log_every_n_steps=10)
trainer.fit(Classifier(), DataLoader(train, 400, shuffle=True), DataLoader(held_out, 400))
print(f"accuracy: {trainer.callback_metrics['accuracy']:.3f}")
trainer.save_checkpoint("digits.ckpt")
