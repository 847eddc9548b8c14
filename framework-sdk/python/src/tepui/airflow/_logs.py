"""Log follower: copies the output of a job's tasks into the log of an Airflow task, line by line."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from .. import Client, Job
from ..errors import NotFound, TepuiError

MAX_FOLLOWED_INDEXES = 16
MAX_LINE_LENGTH = 64 << 10


@dataclass
class _File:
    label: str
    offset: int = 0
    partial_line: str = ""
    is_complete: bool = False
    has_reported_error: bool = False


class LogFollower:
    """Follows stdout and stderr of every attempt of the first indexes. A log that cannot be read fails nothing."""

    def __init__(self, client: Client, job: Job, write: Callable[[str], None]) -> None:
        self._client = client
        self._job = job
        self._write = write
        self._files: dict[tuple[str, str], _File] = {}

    def add(self, tasks: Iterable[Mapping[str, Any]]) -> None:
        """Starts to follow those tasks of a job's status that are new."""
        for task in tasks:
            if task["index"] < MAX_FOLLOWED_INDEXES:
                for file in ("stdout", "stderr"):
                    self._files.setdefault((task["task_id"], file), _File(f"[{task['index']} {file}]"))

    def read(self, check_killed: Callable[[], None]) -> bool:
        """Copies one piece of each file, and returns whether any of them has more."""
        has_more = False
        for (task_id, name), file in self._files.items():
            check_killed()
            if not file.is_complete:
                has_more |= self._read_piece(task_id, name, file)
        return has_more

    def flush(self) -> None:
        """Writes the last lines that have no line break."""
        for file in self._files.values():
            self._flush(file)

    def _read_piece(self, task_id: str, name: str, file: _File) -> bool:
        params = {"role": self._job.role, "task": task_id, "file": name, "offset": file.offset}
        try:
            piece = self._client.request("GET", f"/tepui/v1/jobs/{self._job.name}/logs", params=params).json()
        except TepuiError as error:
            file.is_complete = isinstance(error, NotFound) and error.code == "gone"
            if not file.has_reported_error:
                file.has_reported_error = True
                self._write(f"{file.label} (cannot read this log: {error})")
            return False

        if piece["offset"] > file.offset:
            self._write(f"{file.label} (the agent has discarded {piece['offset'] - file.offset} bytes)")
        *lines, file.partial_line = (file.partial_line + piece["data"]).split("\n")
        for line in lines:
            self._write(f"{file.label} {line.removesuffix(chr(13))}")

        file.offset = piece["next_offset"]
        file.is_complete = piece["complete"]
        if file.is_complete or len(file.partial_line) > MAX_LINE_LENGTH:
            self._flush(file)
        return bool(piece["data"]) and file.offset < piece["size"]

    def _flush(self, file: _File) -> None:
        if file.partial_line:
            self._write(f"{file.label} {file.partial_line}")
            file.partial_line = ""
