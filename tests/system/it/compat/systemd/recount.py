"""Fails unless every request, scheduled time and durable number has counted exactly once."""

import json
import subprocess
from pathlib import Path


def read_lines(name):
    return [line.split() for line in Path("/shared", name).read_text().splitlines()]


for stream, keys in [("orders", 1), ("words", 2)]:
    requests = read_lines(f"{stream}.sent")
    sent = len(requests)
    rows = json.loads(subprocess.check_output(["tepui", "stream", "rows", stream, "-o", "json"]))["rows"]
    counted = [(row["records"], row["total"]) for row in rows]
    assert counted == [(sent, sent * (sent + 1) // 2)] * keys, (stream, sent, rows)
    print(f"{stream}: {sent} requests, each once")
    for phase in ["packages", "command"]:
        longest = max(float(wait) for during, wait in requests if during == phase)
        print(f"  the longest wait during the {phase}: {longest} s")

# A task that a power cut ends is repeated within its run.
extracted, loaded = (sorted(int(at) for at, _ in set(map(tuple, read_lines(log)))) for log in ["extracted", "loaded"])
assert extracted == list(range(extracted[0], extracted[-1] + 1, 4)), extracted
assert loaded == extracted, (extracted, loaded)
print(f"the pipeline: {len(loaded)} scheduled times, each with one run of each job")

# The service would report a number again if its volume had lost it.
reported = [int(number) for (number,) in read_lines("ledger")]
stored = [int(number) for (number,) in read_lines("volume")]
assert reported == sorted(set(reported)), reported
assert stored, "the volume is empty"
assert stored == list(range(1, len(stored) + 1)), stored
print(f"the volume: {len(stored)} numbers, each once")
