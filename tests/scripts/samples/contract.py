"""contract.py OUTPUT [ACTION]: records what its training gets from the run and from each job.

With ``break``, the script ends after step 9, and with ``change``, it changes a weight after step 8.
With ``write``, the loss of step 10 writes a variable, which no member may do.
"""

import json
import os
import sys
from pathlib import Path

import torch

import greedw
from greedw_p2p.errors import GreedwError

OUTPUT, ACTIONS = Path(sys.argv[1]), sys.argv[2:]
report = {"calls": [], "jobs": [], "losses": {}, "job_losses": {}, "values": {}, "failed": []}
outliers = 0


def observe(owner, name, note):
    method = getattr(owner, name)

    def observed(*arguments, **options):
        try:
            result = method(*arguments, **options)
        except GreedwError:
            report["failed"].append([name, *arguments])
            raise
        note(result, *arguments)
        return result

    setattr(owner, name, observed)


def observe_job(job, *_):
    settings = job.settings
    steps = range(settings.first_step + 1, settings.steps + 1)
    report["jobs"].append([settings.first_step, list(filter(settings.keeps, steps))])

    def note_loss(loss, step):
        report["job_losses"][step] = loss
        report["values"][step] = sorted(job.values_of(step))

    observe(job, "loss_of", note_loss)


def observe_run(_, _training, _recipe, run, *__):
    for name in ("submit", "reserve", "hand_over", "leaving_job", "end_job"):

        def note_call(_, *arguments, name=name):
            report["calls"].append([name, *(one for one in arguments if isinstance(one, int))])

        observe(run, name, note_call)
    observe(run, "submit", observe_job)
    observe(run, "hand_over", observe_job)


def loss_of(model, batch):
    global outliers  # noqa: PLW0603
    if "write" in ACTIONS and batch.max() > 1:
        outliers += 1
    return (model(batch) - 1).square().mean()


if "OWN_STEPS" in os.environ:
    from fixed_measurements import fix_hand_over

    fix_hand_over(step_s=60)
if "GREEDW_MEMBER" not in os.environ:
    from greedw_p2p.scripts.script_process.remote_training import RemoteTraining

    observe(RemoteTraining, "__init__", observe_run)
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
points = torch.rand(64, 3)
points[37, 0] = 2
loader = torch.utils.data.DataLoader(points, 4)
for step in greedw.train(model, loader, optimizer, loss_of, steps=16, keep_every=4):
    report["losses"][step.number] = float(step.loss)
    if "change" in ACTIONS and step.number == 8:
        model.bias.detach().zero_()
    if "break" in ACTIONS and step.number == 9:
        break
report["weights"] = [*model.weight[0].tolist(), model.bias.item(), outliers]
OUTPUT.write_text(json.dumps(report))
