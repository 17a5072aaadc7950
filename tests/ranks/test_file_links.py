"""All ranks see the links of any rank, and no link shares more than its target does."""

import os
from pathlib import Path

import pytest

from greedw_cli.scripts.supervisor.file_server.access import Access
from greedw_p2p.compute.shipping.file_layout import FileLayout
from tests.support.ranks.shared_disk import run as run
from tests.support.ranks.shared_disk import user as user
from tests.support.ranks.shared_disk import write

LINKING = {
    "removal and creation": (
        'os.path.lexists("out/latest") and os.remove("out/latest")',
        'os.symlink(f"step_{step}", "out/latest")',
    ),
    "renaming": (
        'os.symlink(os.path.abspath(directory), "new")',
        'os.replace("new", "out/latest")',
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LINKING)
@pytest.mark.parametrize("options", [{}, {"prefix": ()}], ids=["other machines", "one machine"])
def test_link_to_the_latest_checkpoint_follows_the_rank_that_sets_it(run, name, options):
    first, second = LINKING[name]
    source = f"""
        for step, writer in enumerate((0, 1, 1, 2, 0, 1)):
            os.makedirs(directory := f"out/step_{{step}}", exist_ok=True)
            write(f"{{directory}}/{{rank}}", str(step))
            barrier()
            if rank == writer:
                {first}
                {second}
            barrier()
            assert os.path.islink("out/latest") and not os.path.islink(directory)
            assert os.readlink("out/latest").endswith(f"step_{{step}}")
            assert Path("out/latest").resolve() == Path(directory).absolute()
            assert list(map(read, glob.glob("out/latest/*"))) == [str(step)] * 3
            assert [one.name for one in os.scandir("out") if one.is_symlink()] == ["latest"]
            assert sum(len(files) for _, _, files in os.walk("out")) == 3 * step + 3
            barrier()
        rank == 2 and shutil.rmtree("out")
    """
    result = run(source, ranks=3, **options)
    assert result.notes == result.messages == []
    assert not os.path.lexists("out")


@pytest.mark.slow
def test_links_dangle_move_and_give_way_to_files_as_on_one_disk(run):
    source = """
        for writer in range(2):
            def change(action):
                barrier(), rank == writer and action(), barrier()

            change(lambda: (os.mkdir("a"), os.system("cd a; ln -s target link")))
            assert os.listdir("a") == ["link"] and os.path.lexists("a/link")
            assert not os.path.exists("a/link") and "No such file" in error_of(read, "a/link")
            change(lambda: write("a/link", "text"))
            assert read("a/link") == read("a/target") == "text"
            barrier(), rank != writer and os.rename("a", "b"), barrier()
            assert os.readlink("b/link") == "target" and not os.path.lexists("a")
            change(lambda: (os.remove("b/link"), write("b/link", "own")))
            assert (read("b/link"), read("b/target")) == ("own", "text")
            assert not os.path.islink("b/link")
            change(lambda: (os.symlink("target", "b/new"), os.replace("b/new", "b/link")))
            assert os.path.islink("b/link") and read("b/link") == "text"
            change(lambda: os.link("b/target", "b/hard"))
            assert read("b/hard") == "text"
            change(lambda: shutil.rmtree("b"))
    """
    result = run(source)
    assert result.notes == result.messages == []


@pytest.mark.slow
def test_resolved_link_to_a_directory_elsewhere_has_the_same_files(run, user):
    for rank in range(2):
        write(user / f"disk/sets/real/{rank}", "text")
    os.symlink(user / "disk/sets/real", "data")
    source = f"""
        if rank:
            real = Path("data").resolve(strict=True)
            assert str(real).endswith("{user}/disk/sets/real")
            assert read(real / "1") == "text" and sorted(os.listdir(real)) == ["0", "1"]
            write(real / "new", "text")
        barrier()
        assert read("data/new") == "text"
    """
    assert run(source).messages == []


@pytest.mark.slow
def test_rank_can_neither_link_to_private_files_nor_remove_a_link_to_them(run, user):
    write(user / "letters/one", "private")
    os.symlink(user / "letters", "mine")
    source = f"""
        if rank:
            assert "--with {user}/letters" in error_of(os.symlink, "{user}/letters", "link")
            os.remove("mine")
    """
    (failure,) = run(source, statuses=[0, 1]).messages
    assert "mine cannot be stored on the machine of rank 0: only rank 0 can remove" in failure.text
    assert Path("mine").is_symlink()
    assert not os.path.lexists("link")


@pytest.mark.parametrize("link", ["..", "../letter", "../missing", ".env", "later/../letter", "/"])
def test_link_must_lead_to_shared_content(link):
    write("../letter", "private")
    write(".env", "private")
    access = Access(FileLayout(shared=(os.getcwdb(),), working=os.getcwdb()))
    access.check_link(os.path.abspath("out/link"), "../missing")
    with pytest.raises(PermissionError):
        access.check_link(os.path.abspath("link"), link)


@pytest.mark.slow
def test_write_through_a_link_changes_its_target_at_once(run):
    source = """
        if rank == 0:
            os.mkdir("step"), write("step/model", "old"), os.symlink("step", "latest")
            os.symlink(os.path.abspath("step/model"), "best")
        barrier()
        assert read("best") == read("latest/model") == "old"
        barrier()
        if rank:
            write("best", "new"), write("latest/part", "text")
            assert read("latest/model") == "new" and read("step/part") == "text"
        barrier()
        assert read("step/model") == read("best") == "new" and read("latest/part") == "text"
    """
    assert run(source).messages == []
