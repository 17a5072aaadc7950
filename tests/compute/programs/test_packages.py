import sys
from importlib.metadata import version
from pathlib import Path

import msgspec
import pytest

from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.package_listing import list_packages
from greedw_p2p.compute.shipping.packages import (
    PACKAGE_LIST_FILE,
    Package,
    check_installed,
    missing_packages,
    version_mismatches,
)
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import PACKAGES_MAX


@pytest.mark.slow
def test_package_list_contains_installed_third_party_imports() -> None:
    source = b"import json, numpy.linalg, helps\ntry:\n    import rarelib\nexcept ImportError: pass"
    files = {"a.py": source, "helps.py": b"import msgspec", "unused.py": b"print 'Python 2'"}
    found = list_packages(Bundle("a.py", files)).imported
    assert [str(one) for one in found] == [
        f"msgspec=={version('msgspec')}",
        f"numpy=={version('numpy')}",
    ]


def test_oversized_package_list_is_rejected(tmp_path: Path) -> None:
    listed = msgspec.msgpack.encode([[["numpy", "", ""]] * (PACKAGES_MAX + 1)])
    (tmp_path / PACKAGE_LIST_FILE).write_bytes(listed)
    with pytest.raises(DataSetError, match=f"length <= {PACKAGES_MAX}"):
        check_installed(tmp_path)


def test_missing_and_mismatched_packages_are_reported_as_pip_requirements() -> None:
    required = (
        Package("numpy", "numpy", version("numpy")),
        Package("msgspec", "msgspec", "0.0.1"),
        Package("rarelib", "python-rarelib", "3.1"),
    )
    assert [str(one) for one in missing_packages(required)] == ["python-rarelib==3.1"]
    assert version_mismatches(required) == ((required[1], version("msgspec")),)


def test_program_with_missing_package_is_rejected_with_install_command(
    tmp_path: Path,
) -> None:
    listed = [["msgspec", "msgspec", "0.0.1"], ["rarelib", "python-rarelib", "3.1"]]
    assert check_installed(tmp_path) == ""
    (tmp_path / PACKAGE_LIST_FILE).write_bytes(msgspec.msgpack.encode([listed[:1]]))
    warning = f"has other versions: msgspec {version('msgspec')} instead of 0.0.1"
    assert check_installed(tmp_path) == warning
    (tmp_path / PACKAGE_LIST_FILE).write_bytes(msgspec.msgpack.encode([listed]))
    with pytest.raises(
        DataSetError, match=f"no module named 'rarelib' in {sys.executable}"
    ) as error:
        check_installed(tmp_path)
    assert error.value.hint.endswith(f"{sys.executable} -m pip install python-rarelib==3.1")
    (tmp_path / PACKAGE_LIST_FILE).write_bytes(b"?")
    with pytest.raises(DataSetError, match="cannot be read"):
        check_installed(tmp_path)
