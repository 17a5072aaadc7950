"""The import that a script of version 0.3.0 makes while it is running."""

import inspect

from greedw_p2p.jobs.programs import program


def test_module_for_old_scripts_answers_without_other_modules() -> None:
    assert program.state_arrays(object()) == ()
    assert "greedw_" not in inspect.getsource(program)
