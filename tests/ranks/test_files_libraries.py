"""Libraries' checkpoints on real daemons, one of which cannot see the user's files."""

import os
import subprocess
from importlib.util import find_spec

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen
from tests.support.ranks.shared_disk import HIDING, write
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user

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
    assert torch.PyTorchFileReader(path + ".pt").get_record("data/0")[0] == 10 * step + other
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


NATIVE = """
    import lmdb, pyarrow as pa, pyarrow.dataset as ds, pyarrow.parquet as pq, sqlite3, torch

    def put(path, **options):
        with lmdb.open(path, map_size=2**20, **options) as store, store.begin(write=True) as writer:
            writer.put(b"%d" % rank, b"")

    def keys(path, **options):
        with lmdb.open(path, **options) as store:
            return [int(key) for key, _ in store.begin().cursor()]

    assert keys(sys.argv[1], readonly=True) == keys("sent") == [7]
    table = pa.table({"a": [rank] * 3, "part": [0, 1, 1]})
    for out in ("out", sys.argv[2], UNNAMED):
        for writer in range(2):
            top = f"{out}/{writer}"
            if rank == 0:
                os.makedirs(out, exist_ok=True)
            barrier()
            if rank == writer:
                os.mkdir(top)
                pq.write_to_dataset(table, top + "/set", ["part"])
                put(top + "/store"), put(top + "/file.mdb", subdir=False)
                mapped = torch.from_file(top + "/values", shared=True, size=4)
                base = sqlite3.connect(top + "/base.db")
                base.execute("pragma journal_mode = wal"), base.execute("create table a (b)")
            for step in range(2):
                if rank == writer:
                    mapped[:] = step
                barrier()
                assert torch.from_file(top + "/values", size=4).tolist() == [step] * 4
                barrier()
            assert ds.dataset(top + "/set").count_rows() == 3
            assert sorted(pq.ParquetDataset(top + "/set").read()["part"].to_pylist()) == [0, 1, 1]
            assert len(pq.read_table(glob.glob(top + "/set/*/*"), partitioning=None)) == 3
            assert keys(top + "/store", readonly=True) == [writer]
            assert keys(top + "/file.mdb", subdir=False) == [writer]
            reader = sqlite3.connect(f"file:{top}/base.db?mode=ro", uri=True)
            assert reader.execute("select * from a").fetchall() == []
            reader.close()
        barrier()
        options = {"format": "parquet", "existing_data_behavior": "overwrite_or_ignore"}
        ds.write_dataset(table, out + "/both", basename_template=f"{rank}-{{i}}", **options)
        barrier()
        assert ds.dataset(out + "/both").count_rows() == 6
    if rank:
        assert "--with .private" in error_of(ds.dataset, ".private")
    barrier()
"""


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
def test_native_data_sets_are_shared_at_any_path(run, user):
    import lmdb  # noqa: PLC0415

    with lmdb.open("sent", map_size=2**20) as store, store.begin(write=True) as writer:
        writer.put(b"7", b"")
    write(".private/part-0.parquet", "old")
    source = NATIVE.replace("UNNAMED", repr(str(user / "unnamed")))
    result = run(source, "train.py", os.path.abspath("sent"), str(user / "named"))
    assert result.notes == []
    assert [".private" in one.text for one in result.messages] == [True]
