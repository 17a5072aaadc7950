"""Libraries' checkpoints on real daemons, one of which cannot see the user's files."""

import os
import subprocess
from importlib.util import find_spec

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.ranks.test_files import HIDING
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen

LIBRARIES = ("torch", "safetensors", "pyarrow")
SCRIPT = """
import os, posix, sys
import pyarrow as pa, pyarrow.parquet as pq
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file

dist.init_process_group("gloo")
rank, out = dist.get_rank(), sys.argv[1]
assert posix.access(os.path.dirname(out) + "/project", os.F_OK) == (rank == 0)
restarts, other = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), 1 - rank

def save(step):
    value, path = torch.full([50_000], 10 * step + rank), f"{out}/{rank}"
    write_shards = dcp.async_save if restarts else dcp.save
    saved = write_shards({str(rank): value}, checkpoint_id=out + "/shards")
    assert not restarts or saved.done()
    torch.save(value, path + ".pt")
    save_file({"value": value}, path + ".safetensors")
    table = pa.table({"value": value.numpy()})
    pq.write_table(table, path + ".parquet")
    with pa.ipc.new_file(path + ".arrow", table.schema) as writer:
        writer.write(table)
    dist.barrier()

def check(step):
    state, path = {str(other): torch.full([50_000], -1)}, f"{out}/{other}"
    dcp.load(state, checkpoint_id=out + "/shards")
    tables = pq.ParquetFile(path + ".parquet").read(), pa.ipc.open_file(path + ".arrow").read_all()
    values = [torch.load(path + ".pt", mmap=True), load_file(path + ".safetensors")["value"]]
    values += state[str(other)], *(torch.tensor(one["value"].to_pylist()) for one in tables)
    assert all((one == 10 * step + other).all() for one in values), values
    dist.barrier()

if not restarts:
    save(1)
    os._exit(rank)
check(1)
save(2)
check(2)
"""


@pytest.mark.slow
@pytest.mark.skipif(not all(map(find_spec, LIBRARIES)), reason=f"needs {LIBRARIES}")
def test_ranks_load_and_replace_checkpoints_after_a_restart(greedw, tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    (tmp_path / "project/train.py").write_text(SCRIPT)

    def popen(command, **options):
        if str(cluster.daemons["b"].state_dir) in " ".join(map(str, command)):
            return subprocess.Popen([*HIDING, tmp_path, *command], **options)
        return ForkedPopen(command, **options)

    with closing(LocalCluster(["a", "b"], popen=popen, environment=ENVIRONMENT)) as cluster:
        cluster.start()
        cluster.form()
        monkeypatch.chdir(tmp_path / "project")
        options = "--state-dir", cluster.first.state_dir, "--ranks", 2, "--max-restarts", 1
        result = greedw("run", *options, "train.py", tmp_path / "out", limit_s=2 * WAIT_S)
    assert result.code == 0, result.err
    assert len(os.listdir(tmp_path / "out")) == 9
    assert set(os.listdir(tmp_path / "out/shards")) == {".metadata", "__0_0.distcp", "__1_0.distcp"}
