"""Program permission, which the machine's owner grants by a setting or persistently."""

import os
from pathlib import Path

import pytest

from greedw_daemon.cluster.state_dir import PROGRAM_PERMISSION, StateDir
from greedw_daemon.configuration.options import parse_settings
from greedw_daemon.configuration.program_permission import write_program_permission
from greedw_daemon.programs.permission import ProgramPermission
from greedw_p2p.errors import ConfigError


def programs(directory: Path, *options: str, **variables: str) -> str:
    environment = {"GREEDW_CONFIG": os.devnull, "GREEDW_STATE_DIR": str(directory)} | variables
    return parse_settings(options, environment).programs


def test_programs_of_members_run_only_with_the_owners_permission(tmp_path: Path) -> None:
    assert programs(tmp_path) == "own"
    write_program_permission(tmp_path, allowed=True)
    assert programs(tmp_path) == "members"
    assert programs(tmp_path, GREEDW_PROGRAMS="own") == "own"
    assert programs(tmp_path, "--programs", "members", GREEDW_PROGRAMS="own") == "members"
    write_program_permission(tmp_path, allowed=False)
    assert programs(tmp_path) == "own"
    with pytest.raises(ConfigError, match="is not known"):
        programs(tmp_path, "--programs", "all")


@pytest.mark.parametrize("text", ["", "{}", '{"schema":1,"programs":"all"}'])
def test_unreadable_permission_file_grants_nothing(tmp_path: Path, text: str) -> None:
    (tmp_path / PROGRAM_PERMISSION).write_text(text)
    assert programs(tmp_path) == "own"
    assert programs(tmp_path, "--programs", "members") == "members"


def test_permission_is_revoked_when_the_node_leaves_the_cluster(tmp_path: Path) -> None:
    node = tmp_path / "node"
    with StateDir.open(node) as directory:
        environment = {"GREEDW_CONFIG": os.devnull, "GREEDW_STATE_DIR": str(node)}
        permission = ProgramPermission(
            parse_settings([], environment), lambda: parse_settings([], environment)
        )
        assert not permission.allows_members()
        permission.update(programs=True)
        assert permission.allows_members()
        permission.update()
        assert permission.allows_members()
        (node / PROGRAM_PERMISSION).write_text("")
        permission.reload()
        assert not permission.allows_members()
        permission.update(programs=True)
        directory.clear_cluster()
        permission.reload()
        assert not permission.allows_members()
