import json
import os

import msgspec

from greedw_cli.console import json_text


def test_non_utf8_path_round_trips_and_other_text_is_not_escaped():
    path = os.fsdecode(b"/srv/caf\xe9")
    for indent in (None, 2):
        text = json_text({"path": path, "name": "café"}, indent=indent)
        assert text.isascii()
        assert json.loads(text)["path"] == path
    assert json_text({"name": "café", "share": 0.5}) == '{"name":"café","share":0.5}'
    assert msgspec.json.decode(json_text({"names": ["café"]}, indent=2)) == {"names": ["café"]}
