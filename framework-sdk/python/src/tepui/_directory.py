"""The tar archive of a directory. It has the same bytes as the one that the `tepui` command makes."""

import os
import shutil
import stat
import tarfile
from pathlib import Path
from typing import IO

SUFFIX = ".tepui-dir.tar"
IGNORED_NAMES = (".git", "__pycache__")
MAX_ENTRIES = 100_000
MAX_BYTES = 4 << 30
# 2000-01-01. A wheel cannot be built from files that are older than 1980.
MODIFIED_AT = 946_684_800


def pack(root: Path, name: str, archive: IO[bytes]) -> None:
    """Writes an archive that unpacks to the directory `name`. Raises `OSError`."""
    for path, entry in _list_entries(root.resolve(), name):
        archive.write(entry.tobuf(tarfile.GNU_FORMAT, "utf-8"))
        if entry.isfile():
            start = archive.tell()
            with path.open("rb") as file:
                shutil.copyfileobj(file, archive)
            if archive.tell() - start != entry.size:
                raise OSError(0, f"{path} changed while it was read")
            archive.write(bytes(-entry.size % tarfile.BLOCKSIZE))

    archive.write(bytes(2 * tarfile.BLOCKSIZE))
    archive.flush()


def _list_entries(root: Path, name: str) -> list[tuple[Path, tarfile.TarInfo]]:
    entries = []
    size = 0
    pending = [root]
    while pending:
        path = pending.pop()
        entry = _describe(root, path, name)
        if entry.isdir():
            children = [child for child in path.iterdir() if child.name not in IGNORED_NAMES]
            pending += sorted(children, key=os.fsencode, reverse=True)

        entries.append((path, entry))
        size += entry.size
        if len(entries) + len(pending) > MAX_ENTRIES or size > MAX_BYTES:
            raise OSError(0, f"it has more than {MAX_ENTRIES} files or {MAX_BYTES >> 30} GiB; upload a part of it")
    return entries


def _describe(root: Path, path: Path, name: str) -> tarfile.TarInfo:
    relative = path.relative_to(root)
    entry = tarfile.TarInfo(str(name / relative))
    entry.mtime = MODIFIED_AT
    entry.mode = 0o755

    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):
        entry.type = tarfile.DIRTYPE
    elif stat.S_ISLNK(status.st_mode):
        entry.type = tarfile.SYMTYPE
        entry.linkname = os.readlink(path)
        if os.path.normpath(relative.parent / entry.linkname).split("/")[0] == "..":
            raise OSError(0, f"the link {path} leads out of the directory; replace it with a copy")
    elif stat.S_ISREG(status.st_mode):
        entry.size = status.st_size
        entry.mode = 0o755 if status.st_mode & 0o111 else 0o644
    else:
        raise OSError(0, f"{path} is not a regular file")
    return entry
