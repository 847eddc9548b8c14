"""The function that `python-words.toml` calls."""

import re
from collections.abc import Iterator

WORD = re.compile(r"[^\W\d_]+")


def words(record: dict[str, str]) -> Iterator[dict[str, object]]:
    """Yields a record for each word of a line."""
    for word in WORD.findall(record["line"] or ""):
        yield {"word": word.casefold(), "letters": len(word)}
