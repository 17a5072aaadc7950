"""Three queued runs of a library with its default settings give the local result, or fail.

MLflow and Optuna are not among the test requirements, so install them for their cases.
"""

import re
import shlex
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

LIMIT_S = 500
MLFLOW = """\
import mlflow
with mlflow.start_run(run_name=name):
    mlflow.log_param("name", name)
    mlflow.log_text(f"weights {name}", "model.txt")
"""
MLFLOW_SUMMARY = """\
import mlflow
for run in reversed(mlflow.search_runs(output_format="list")):
    print(run.data.params, mlflow.artifacts.load_text(f"{run.info.artifact_uri}/model.txt"))
"""
OPTUNA = """\
import optuna
sampler = optuna.samplers.TPESampler(seed=int(name), n_startup_trials=2)
study = optuna.create_study(
    storage="sqlite:///study.db", study_name="study", sampler=sampler, load_if_exists=True
)
study.optimize(lambda trial: trial.suggest_float("x", -1, 1) ** 2, n_trials=2)
"""
OPTUNA_SUMMARY = """\
import optuna
for trial in optuna.load_study(study_name="study", storage="sqlite:///study.db").trials:
    print(trial.number, trial.params)
"""
LIGHTNING = """\
import lightning, torch
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor(float(name)))
    def training_step(self, batch):
        self.log("loss", loss := self.weight * batch.sum(), on_epoch=True)
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.25)
lightning.Trainer(max_epochs=1).fit(Model(), torch.utils.data.DataLoader(torch.ones(2)))
"""
LIGHTNING_SUMMARY = """\
import glob, torch
for path in sorted(glob.glob("lightning_logs/*/checkpoints/*")):
    print(path, torch.load(path)["state_dict"])
for path in sorted(glob.glob("lightning_logs/*/metrics.csv")):
    print(path, open(path).read())
"""
SCRIPTS = {
    "lightning": (LIGHTNING, LIGHTNING_SUMMARY),
    "mlflow": (MLFLOW, MLFLOW_SUMMARY),
    "optuna": (OPTUNA, OPTUNA_SUMMARY),
}


def output_of(directory, *words):
    command = [sys.executable, *words]
    return subprocess.check_output(command, cwd=directory, text=True, timeout=LIMIT_S)


@pytest.mark.timeout(4 * LIMIT_S)
@pytest.mark.parametrize("second_host", ["desk", "laptop"])
@pytest.mark.parametrize("library", SCRIPTS)
def test_queued_runs_give_the_local_result_or_a_command_that_does(office, library, second_host):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    script, summary = SCRIPTS[library]
    Path("fit.py").write_text(f"import sys\nname = sys.argv[1]\n{script}")
    local = shutil.copytree(Path.cwd(), Path.cwd().with_name("local"))
    for name in "123":
        output_of(local, "fit.py", name)

    def submit(*words):
        done = office.greedw(*words)
        assert done.code == 0, done.err
        return done.out.strip()

    def error_of(run):
        process = office.start("run", "--attach", run)
        _, err = process.communicate(timeout=LIMIT_S)
        return err if process.returncode else ""

    for host in ("desk", "laptop"):
        office.detach("gate('go')", on=host)
    hosts = {"1": "desk", "2": second_host, "3": second_host}
    runs = [submit("run", "--on", on, "--detach", "fit.py", name) for name, on in hosts.items()]
    office.open("go")
    errors = list(filter(None, map(error_of, runs)))
    assert len(errors) == (0 if second_host == "desk" else 2), errors
    for error in errors:
        line = re.search("To repeat it with the new files: cd .* && greedw (.*)", error)
        assert line is not None, error
        assert not error_of(submit(*shlex.split(line[1])))
    assert output_of(".", "-c", summary) == output_of(local, "-c", summary) != ""
