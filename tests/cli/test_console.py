import os
import subprocess
import sys


def test_non_utf8_path_is_escaped_and_unencodable_character_becomes_a_question_mark():
    code = (
        "from greedw_cli.console import print_stderr, prepare_streams; import os;"
        "prepare_streams(); print_stderr(os.fsdecode(b'/srv/caf\\xe9') + ' \\u251c')"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=os.environ | {"PYTHONIOENCODING": "ascii"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stderr == "/srv/caf\\xe9 ?\n"
