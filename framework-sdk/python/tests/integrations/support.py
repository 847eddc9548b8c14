"""Examples from the manual, and what the tests of all integrations ask a cluster."""

import contextlib
import re
import subprocess
from pathlib import Path

DOCS = Path(__file__).parents[4] / "docs/python"


def example(page):
    """Returns the first Python block of a guide."""
    return re.search(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)[1]


def capture(command, **options):
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=400, **options)


def temporary_secrets(cluster):
    return [secret["name"] for secret in cluster.json("secret", "list") if secret["name"].startswith("tepui-temp")]


def visible_text(cluster):
    """Returns what the masters have stored, and the command lines of all processes."""
    paths = [*Path("/proc").glob("[0-9]*/cmdline"), *cluster.directory.glob("master-*/**/*")]
    pieces = []
    for path in paths:
        with contextlib.suppress(OSError):
            pieces.append(path.read_bytes())
    return b"\n".join(pieces)
