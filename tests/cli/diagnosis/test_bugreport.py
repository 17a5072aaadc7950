"""Contents of a bug report, and the redaction of secrets."""

import os
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_cli.dashboard_address import secret_of
from greedw_cli.diagnosis.bugreport import active_patches
from greedw_cli.diagnosis.redaction import REMOVED, Redactor
from greedw_daemon.cluster.invites import InviteStore
from greedw_daemon.cluster.setup import found_cluster
from greedw_daemon.cluster.state_dir import StateDir
from greedw_p2p.cluster.invitation import Invitation, format_token
from greedw_p2p.config import Address
from greedw_p2p.errors import Exit
from greedw_p2p.ids import ClusterId

ADDRESSES = (Address("192.0.2.14", 7946), Address("2001:db8::1", 1))


def without_dashes(token: str) -> str:
    return token.replace("-", "")


@given(
    secret=st.binary(min_size=40, max_size=40),
    addresses=st.lists(st.sampled_from(ADDRESSES), min_size=1, max_size=8),
    spell=st.sampled_from([str, str.upper, without_dashes]),
)
def test_invitation_token_is_redacted_in_every_spelling(
    secret: bytes, addresses: list[Address], spell: Callable[[str], str]
) -> None:
    cluster, token_id = ClusterId(secret[:16].hex()), secret[16:24]
    token = format_token(Invitation(cluster, token_id, secret[24:], tuple(addresses)))
    redacted = Redactor(frozenset())(f"event=joined token={spell(token)} node=lab-1")
    assert redacted == f"event=joined token={REMOVED} node=lab-1"


def test_text_that_only_resembles_a_token_is_kept() -> None:
    text = "gw1-abcd job mnist-2nn-3f09ac digest 278420b44f10a29a4f88a62311654432"
    assert Redactor(frozenset())(text) == text


def test_secrets_of_the_state_directory_are_redacted(tmp_path: Path) -> None:
    with StateDir.open(tmp_path / "a", name="a") as directory:
        found_cluster(directory, "lab")
        store = InviteStore(directory, random_bytes=lambda size: b"\xa7" * size)
        store.create(ttl_s=60, uses=1, now_s=0)
        record, (invite,) = directory.cluster(), directory.invites()
        authority, key = directory.authority(), directory.node_key().decode()
    assert record is not None
    assert authority is not None
    keys = [*key.splitlines()[1:-1], *authority[1].decode().splitlines()[1:-1]]
    page = secret_of(tmp_path / "a")
    secrets = (record.cluster, invite.token_id, invite.secret_hash, page, *keys)
    redact = Redactor.of(tmp_path / "a")
    assert redact(f"<{key}>") == Redactor(frozenset())(f"<{key}>") == f"<{REMOVED}\n>"
    assert [redact(f"<{secret}>") for secret in secrets] == [f"<{REMOVED}>"] * len(secrets)


@pytest.mark.slow
def test_report_is_written_without_a_daemon_and_never_overwrites_a_file(
    greedw: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GREEDW_LISTEN", "127.0.0.1:0")
    output, none = tmp_path / "report.zip", tmp_path / os.fsdecode(b"no utf-8: \xe9")
    done = greedw("bugreport", "-o", output, "--state-dir", none)
    assert done.code == 0, done
    assert output.stat().st_mode & 0o777 == 0o600
    with zipfile.ZipFile(output) as archive:
        assert "no daemon is running" in archive.read("status.json").decode()
        assert '"findings"' in archive.read("doctor.json").decode()
    again = greedw("bugreport", "-o", output, "--state-dir", tmp_path / "none")
    assert again.code == Exit.WRONG_USAGE
    assert "exists" in again.err


PATCHING = """
import os, time
from greedw_daemon.system.patch_table import publish_patches
from greedw_p2p.compute import patches
earlier = patches.replace(time, "sleep", None)
publish_patches()
patches.replace(time, "sleep", None).restore()
patches.replace(time, "ctime", None).restore()
patches.replace(os, "nice", None)
if not os.fork():
    earlier.restore()
    os._exit(0)
print(os.wait(), flush=True)
os.read(0, 1)
"""


def test_report_lists_only_the_active_patches_of_a_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PATCHING]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        processes = active_patches(tmp_path, os.getpid())["processes"]
    found = [one["patches"] for one in processes if one["pid"] == child.pid]
    assert found == [["os.nice, by __main__", "time.sleep, by __main__"]]
