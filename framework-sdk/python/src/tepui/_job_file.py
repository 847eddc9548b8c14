"""Job files and stream files as request bodies, with the parts that only the submitter's host can resolve.

A file that needs no change is sent as it is, so that the masters' messages have its line numbers.
"""

import codecs
import datetime
import json
import os
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ._artifacts import parse_files, upload_file, upload_path
from ._config import MAX_FILE_BYTES, StrPath
from ._directory import SUFFIX
from ._transport import Transport
from .errors import Invalid

Spec = Mapping[str, Any] | StrPath

# The ends of the names that an agent unpacks.
ARCHIVES = (".tar", ".tgz", ".tbz2", ".txz", ".gz", ".tar.bz2", ".tar.xz", ".tar.zst", ".tzst", ".zip")
PATH_KEYS = (".path", ".wal", ".interpreter", "_file")


class JobFile:
    """The content of a job file or stream file, and the directory at which its relative paths start."""

    def __init__(self, spec: Spec) -> None:
        if isinstance(spec, Mapping):
            self._directory = Path()
            self._set(spec)
            return

        if isinstance(spec, str) and "\n" in spec:
            raise _invalid("expected a mapping or the path of a file, not the file's text")
        path = Path(spec)
        try:
            with path.open("rb") as file:
                self.body = file.read(MAX_FILE_BYTES + 1)
        except OSError as error:
            raise _invalid(f"cannot read {path}: {error.strerror}") from None
        if len(self.body) > MAX_FILE_BYTES:
            raise _invalid(f"{path} is larger than 1 MiB")

        self._directory = path.parent
        is_json = self._decode("replace").lstrip().startswith("{")
        self.media_type = "application/json" if is_json or path.suffix == ".json" else "application/toml"

    def has_key(self, key: str) -> bool:
        """Returns whether the file is well-formed, and has this top-level key."""
        return key in self._parse(is_required=False)

    def to_text(self) -> str:
        """Returns the decoded content."""
        try:
            return self._decode("strict")
        except UnicodeError:
            raise _invalid("it is not UTF-8; save it as UTF-8") from None

    def upload_for_job(self, transport: Transport, files: Iterable[StrPath], names_sources: bool = False) -> None:
        """Uploads `files` and the local files that the job names, and refers to them by their URIs."""
        extra = parse_files(files)
        table = self._parse(is_required=bool(extra))
        is_changed = bool(extra)

        if isinstance(table.get("fetch"), str):
            table["fetch"] = [table["fetch"]]
        for index, entry in _items(table.get("fetch")):
            entry = {"uri": entry} if isinstance(entry, str) else entry
            match entry:
                case {"uri": str(uri)} if uri.startswith(("./", "../")):
                    table["fetch"][index] = self._upload_fetch(transport, entry, f"fetch[{index}].uri")
                    is_changed = True

        for index, entry in _items(table.get("files")):
            match entry:
                case {"source": str(source)} if not source.startswith("tepui://"):
                    path = self._directory / source
                    name = path.name if names_sources else "source"
                    entry["source"] = upload_file(transport, path, name, f"files[{index}].source").uri
                    is_changed = True

        for path, name in extra:
            artifact = upload_path(transport, path, name, "files")
            _append(table, "fetch", {"uri": artifact.uri, **artifact.to_fetch()})

        if is_changed:
            self._set(table)

    def resolve_paths(self, keys: Iterable[str | None]) -> bool:
        """Makes the paths at these keys absolute, and returns whether there were any."""
        table = self._parse(is_required=False)
        # Other keys that need the submitter's host, such as the call of a function, hold no path.
        wanted = {key for key in keys if key and key.endswith(PATH_KEYS)}
        is_changed = False
        for key, holder, name in _strings(table):
            if key in wanted and not os.path.isabs(holder[name]):
                holder[name] = str((self._directory / holder[name]).absolute())
                is_changed = True

        if is_changed:
            self._set(table)
        return is_changed

    def upload_for_stream(self, transport: Transport, files: Iterable[StrPath]) -> None:
        """Uploads `files` and those of `python`. Each stands for the paths in the stream that name it."""
        extra = [(path, name, "files") for path, name in parse_files(files)]
        for path, name, key in self._list_python_files():
            if not any(name == other_name and _is_same(str(path), other) for other, other_name, _ in extra):
                extra.append((path, name, key))
        if not extra:
            return

        table = self._parse(is_required=True)
        named = {str((self._directory / holder[name]).absolute()) for _, holder, name in _strings(table)}
        for path, name, key in extra:
            upload = upload_path if key == "python.files" else upload_file
            artifact = upload(transport, path, name, key)
            entry: dict[str, Any] = {"name": artifact.name, "sha256": artifact.sha256}
            entry["executable"] = artifact.executable
            if not path.is_dir():
                spellings = sorted(text for text in named if _is_same(text, path))
                entry["paths"] = list(dict.fromkeys([str(path.absolute()), *spellings]))
            _append(table, "artifacts", entry)
        self._set(table)

    def _list_python_files(self) -> list[tuple[Path, str, str]]:
        """Returns the path, the name and the key of each file of `python` that `artifacts` does not list."""
        table = self._parse(is_required=False)
        python = table.get("python")
        if not isinstance(python, dict) or not isinstance(python.get("path"), str):
            return []

        path = self._directory / python["path"].removeprefix("file://")
        keys = {name.rstrip("/"): "python.files" for _, name in _items(python.get("files")) if isinstance(name, str)}
        keys[path.name] = "python.path"
        listed = [entry.get("name") for _, entry in _items(table.get("artifacts")) if isinstance(entry, dict)]
        missing = [name for name in keys if name not in listed and name + SUFFIX not in listed]
        return [(path.parent / name, name, keys[name]) for name in missing]

    def _upload_fetch(self, transport: Transport, entry: dict[str, Any], key: str) -> dict[str, Any]:
        path = self._directory / entry["uri"]
        artifact = upload_path(transport, path, str(entry.get("output_file", path.name)), key)

        # An agent unpacks no executable file, and some file systems call every file executable.
        wants_extraction = entry.get("extract", True) is True and entry.get("executable") is not True
        extract = path.is_dir() or (wants_extraction and artifact.name.endswith(ARCHIVES))
        artifact = replace(
            artifact, executable=(artifact.executable or entry.get("executable") is True) and not extract
        )
        resolved = {**artifact.to_fetch(), "extract": extract, "uri": artifact.uri}

        # A setting of the wrong type stays, for the masters to report.
        kept = {name: value for name, value in entry.items() if type(value) is not type(resolved.get(name))}
        return {**resolved, **kept}

    def _decode(self, errors: str) -> str:
        is_utf16 = self.body.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return self.body.decode("utf-16" if is_utf16 else "utf-8-sig", errors)

    def _parse(self, is_required: bool) -> dict[str, Any]:
        """Returns the keys. Unless they are required, a malformed file has none, and the masters report it."""
        try:
            text = self._decode("strict")
            if self.media_type == "application/toml":
                return tomllib.loads(text)
            table = json.loads(text, object_pairs_hook=_without_duplicates)
            if not isinstance(table, dict):
                raise TypeError("expected an object")
            return table
        except (TypeError, ValueError, RecursionError) as error:
            if not is_required:
                return {}
            reason = "it is not UTF-8; save it as UTF-8" if isinstance(error, UnicodeError) else error
            raise _invalid(f"cannot parse the file: {reason}") from None

    def _set(self, table: Mapping[str, Any]) -> None:
        try:
            text = json.dumps(table, default=_to_json, allow_nan=False)
            # The masters recognize a repetition by its bytes. Keys can be sorted once they all are strings.
            self.body = json.dumps(json.loads(text, object_pairs_hook=_without_duplicates), sort_keys=True).encode()
        except (TypeError, ValueError, RecursionError) as error:
            raise _invalid(f"the job cannot be written as JSON: {error}") from None
        self.media_type = "application/json"


def _invalid(message: str, key: str | None = None) -> Invalid:
    return Invalid(message, 422, "invalid_job", key)


def _to_json(value: object) -> object:
    match value:
        case os.PathLike():
            return os.fspath(value)
        case Mapping():
            return dict(value)
        case datetime.timedelta():
            return f"{value // datetime.timedelta(milliseconds=1)}ms"
        case datetime.date() | datetime.time():
            return value.isoformat()
    raise TypeError(f"it has a value of type {type(value).__name__}")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    table = {}
    for key, value in pairs:
        if key in table:
            raise ValueError(f"duplicate key {key!r}")
        table[key] = value
    return table


def _items(value: object) -> list[tuple[int, Any]]:
    return list(enumerate(value)) if isinstance(value, list) else []


def _append(table: dict[str, Any], key: str, entry: dict[str, Any]) -> None:
    if not isinstance(table.setdefault(key, []), list):
        raise _invalid(f"{key}: must be a list", key)
    table[key].append(entry)


def _strings(holder: Any, prefix: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yields the full key of each string, the table or list that holds it, and its name or index there."""
    for name, value in list(holder.items()) if isinstance(holder, dict) else _items(holder):
        key = f"{prefix}[{name}]" if isinstance(name, int) else f"{prefix}.{name}".removeprefix(".")
        if isinstance(value, str):
            yield key, holder, name
        else:
            yield from _strings(value, key)


def _is_same(text: str, path: Path) -> bool:
    try:
        return os.path.samefile(text, path)
    except (OSError, ValueError):
        return False
