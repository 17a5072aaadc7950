"""The command of the sample in whole-runs/: ``python whole.py CASE``.

A checkpoint counts the starts of each case. Some cases do not complete their first start.
"""

import os
import sys
import time
from pathlib import Path

case = sys.argv[1]
results = Path("results", case)
results.mkdir(parents=True, exist_ok=True)
checkpoint = results / "checkpoint.txt"
start = int(checkpoint.read_text()) + 1 if checkpoint.exists() else 1
checkpoint.write_text(f"{start}\n")

# Like MLflow, this tracker remembers the absolute path of its artifacts in a binary file.
if case in {"failed", "stray"}:
    tracker = Path("tracker.db")
    if not tracker.exists():
        tracker.write_bytes(b"\0" + bytes(Path("artifacts").absolute()))
    artifacts = Path(os.fsdecode(tracker.read_bytes()[1:]), case)
    artifacts.mkdir(parents=True, exist_ok=True)
    (artifacts / "artifact.txt").write_text(f"artifact of {case}\n")

sys.stdout.write(f"start {start} of {case}\n")
if start == 1 and case == "failed":
    sys.exit(3)
while start == 1 and case in {"stopped", "running", "restarting"}:
    time.sleep(1)
(results / "model.txt").write_text(f"model of {case} from start {start}\n")
