"""A host gets a run's packages, also those that the submitting machine lacks."""

from pathlib import Path

import pytest

from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack, unpack
from greedw_p2p.shipping.packages import PackageList
from tests.environments.conftest import index  # noqa: F401


@pytest.mark.slow
def test_host_installs_declared_and_well_known_packages_with_permission(index, own_office):  # noqa: F811
    for name, version in (("gadget", "1.0"), ("gadget", "2.0"), ("lightgbm", "3.0")):
        index.add(name, version)
    Path("requirements.txt").write_text("gadget<2\n")
    Path("fit.py").write_text("import gadget, lightgbm\nprint(gadget.VERSION, lightgbm.VERSION)")
    office = own_office()
    done = office.greedw("run", "--on", "any", "--detach", "fit.py")
    assert done.code == 6
    assert "desk cannot run it: no module named 'lightgbm'" in done.err
    assert "greedw up --packages" in done.err
    assert not index.requests
    office.desk.call("consent", packages=True)
    done = office.greedw("resume")
    assert (done.code, done.out) == (0, "1.0 3.0\n"), done.err
    assert not (office.laptop.state_dir / "environments").exists()


@pytest.mark.slow
def test_own_package_outside_the_project_is_sent(office, tmp_path, monkeypatch):
    (package := tmp_path / "library" / "mine").mkdir(parents=True)
    (package / "__init__.py").write_text("TEXT = open(__file__.replace('.py', '.txt')).read()")
    (package / "__init__.txt").write_text("sent")
    Path("fit.py").write_text("import mine\nprint(mine.TEXT, '/hosted/' in mine.__file__)")
    monkeypatch.setenv("PYTHONPATH", str(package.parent))
    done = office.greedw("run", "--on", "desk", "-m", "fit")
    assert done.out == "sent True\n", done.err


@pytest.mark.parametrize("text", ["a @ https://example.org/a.whl", "-e .", "./a", "a.whl", "a\nb"])
def test_declared_requirement_names_no_path_or_option(text):
    with pytest.raises(MalformedMessageError):
        unpack(pack(PackageList(declared=(text,))), PackageList)
