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


INTERRUPTED_AT_EACH_CALL = """
import itertools, sys
from greedw_cli.console import prepare_streams, print_line

def interrupt(*_):
    if next(events) == number:
        raise KeyboardInterrupt

prepare_streams()
for number in itertools.count():
    events = itertools.count()
    try:
        sys.setprofile(interrupt)
        print_line(str(number))
        sys.setprofile(None)
        break
    except KeyboardInterrupt:
        sys.stdout.flush()
"""


def test_interrupt_never_repeats_a_line():
    command = sys.executable, "-c", INTERRUPTED_AT_EACH_CALL
    lines = subprocess.check_output(command, text=True, timeout=60).split()
    assert len(lines) == len(set(lines)) > 1
