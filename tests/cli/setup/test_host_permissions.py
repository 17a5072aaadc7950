"""``greedw up HOST`` widens a host's earlier permissions only with an option."""

import pytest

from greedw_cli.setup.host_permissions import PermissionChoice


@pytest.mark.parametrize(
    ("given", "stored", "options"),
    [
        ((None, None), (None, None), "--programs --packages"),
        ((False, None), (True, True), "--no-programs --no-packages"),
        ((None, None), (False, False), "--no-programs --no-packages"),
        ((None, None), (True, False), "--programs --no-packages"),
        ((True, None), (True, False), "--programs --no-packages"),
        ((True, None), (False, False), "--programs --packages"),
        ((None, True), (True, False), "--programs --packages"),
    ],
)
def test_options_keep_a_stored_refusal_unless_the_command_lifts_it(given, stored, options):
    assert PermissionChoice(*given).options(PermissionChoice(*stored)) == options.split()
