"""Uploads: local files that the masters store by their SHA-256, and that agents fetch into sandboxes."""

import hashlib
import io
import os
import stat
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

from . import _directory
from ._config import StrPath
from ._transport import Effect, Request, Transport
from .errors import ApiError, Invalid, NotFound, Unavailable

CHUNK_BYTES = 256 << 10
# Longer than a master waits for the other masters.
RESPONSE_TIMEOUT = 20.0
REPLICATION_TIMEOUT = 15 * 60.0
POLL_INTERVAL = 0.2
# A smaller file is hashed in about the time of a request.
MIN_CHECKED_BYTES = 16 << 20


@dataclass(frozen=True)
class Artifact:
    """A stored file, and its name in a sandbox."""

    sha256: str
    name: str
    executable: bool = False

    @property
    def uri(self) -> str:
        return f"tepui://artifacts/{self.sha256}/{quote(self.name)}"

    def to_fetch(self) -> dict[str, Any]:
        """Returns the settings that a job's `fetch` and a command's `uris` have in common."""
        extract = self.name.endswith(_directory.SUFFIX)
        return {"executable": self.executable, "extract": extract, "cache": True, "output_file": self.name}


def parse_files(files: Iterable[StrPath]) -> list[tuple[Path, str]]:
    """Returns the path and name of each `PATH` or `PATH#NAME`. A path that exists may contain `#`."""
    found = []
    for file in [files] if isinstance(files, str | os.PathLike) else files:
        text = os.fspath(file)
        path, separator, name = text.rpartition("#")
        found.append((Path(path), name) if separator and not os.path.exists(text) else (Path(text), Path(text).name))
    return found


def upload_file(transport: Transport, path: Path, name: str, key: str) -> Artifact:
    """Stores a local file on a majority of the masters. `key` is the setting that names it."""
    _check_name(name, key)
    try:
        mode = path.stat().st_mode
        if not stat.S_ISREG(mode):
            reason = "is not a regular file; name each file, or an archive"
            raise Invalid(f"{key}: {path} {reason}", code="invalid_file", key=key)
        _check_size(transport, path.stat().st_size)
        return Artifact(_store(transport, lambda: path.open("rb")), name, bool(mode & 0o111))
    except OSError as error:
        raise Invalid(f"{key}: cannot read {path}: {error.strerror}", code="invalid_file", key=key) from None


def upload_path(transport: Transport, path: Path, name: str, key: str) -> Artifact:
    """Like `upload_file`, but stores a directory as an archive that unpacks to `name`."""
    if not path.is_dir():
        return upload_file(transport, path, name, key)

    name = path.resolve().name if name in ("", "..") else name
    _check_name(name, key)
    with tempfile.NamedTemporaryFile() as archive:
        try:
            _directory.pack(path, name, archive)
        except OSError as error:
            reason = f"cannot pack {error.filename or path}: {error.strerror}"
            raise Invalid(f"{key}: {reason}", code="invalid_file", key=key) from None
        return upload_file(transport, Path(archive.name), name + _directory.SUFFIX, key)


def upload_bytes(transport: Transport, content: bytes, name: str) -> Artifact:
    """Stores bytes on a majority of the masters."""
    return Artifact(_store(transport, lambda: io.BytesIO(content)), name)


def _check_name(name: str, key: str) -> None:
    if any(part in ("", ".", "..") for part in name.split("/")) or name.split("/")[0] in ("stdout", "stderr"):
        reason = "it must be a relative path without `.` or `..`, and not stdout or stderr"
        raise Invalid(f"{key}: {name!r} cannot be a file's name in the sandbox: {reason}", code="invalid_file", key=key)


def _check_size(transport: Transport, size: int) -> None:
    """Refuses an oversized file before it is hashed. Any other obstacle may not apply to content that is stored."""
    if size < MIN_CHECKED_BYTES:
        return

    # No content has this hash, so the master checks whether it would accept the upload.
    path = "/tepui/v1/artifacts/" + "0" * 64
    try:
        transport.call(Request("POST", path, Effect.READ, {"bytes": size}, attempt_timeout=RESPONSE_TIMEOUT))
    except ApiError as error:
        if error.status == 413:
            raise


def _store(transport: Transport, open_content: Callable[[], IO[bytes]]) -> str:
    """Asks a master to confirm the content, and sends it if that master lacks it. Every step is idempotent."""

    def read() -> Iterator[bytes]:
        with open_content() as file:
            yield from iter(lambda: file.read(CHUNK_BYTES), b"")

    digest = hashlib.sha256()
    size = 0
    for chunk in read():
        digest.update(chunk)
        size += len(chunk)

    def read_again() -> Iterator[bytes]:
        sent = 0
        for chunk in read():
            sent += len(chunk)
            if sent > size:
                break
            yield chunk
        if sent != size:
            raise OSError(0, "its size changed during the upload")

    path = f"/tepui/v1/artifacts/{digest.hexdigest()}"
    confirm = Request("POST", path, Effect.READ, {"bytes": size}, attempt_timeout=RESPONSE_TIMEOUT)
    put = Request("PUT", path, Effect.READ, {}, {"Content-Length": str(size)}, read_again, 3 * RESPONSE_TIMEOUT)

    deadline = time.monotonic() + REPLICATION_TIMEOUT
    while time.monotonic() < deadline:
        try:
            response = transport.call(confirm)
        except NotFound as error:
            if error.status != 410:
                raise
            response = transport.call(put)

        if response.status_code == 200:
            return digest.hexdigest()
        time.sleep(POLL_INTERVAL)
    raise Unavailable("the masters did not copy an upload to a majority in time")
