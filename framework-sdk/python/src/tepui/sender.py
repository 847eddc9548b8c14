"""Exactly-once sender for the HTTP receivers of a stream.

A sender has a unique name, numbers its requests without gaps, sends one at a time, and repeats each unchanged until a
receiver acknowledges it. The stream drops the repetitions. A number that may have been stored never gets other records.
"""

import datetime
import json
import logging
import os
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import httpx

from . import _tls
from ._config import StrPath, is_address, read_pem
from ._connections import REPEATABLE, new_http_client
from ._transport import (
    CONNECT_TIMEOUT,
    FIRST_ATTEMPT_TIMEOUT,
    MIN_ATTEMPT_TIMEOUT,
    NOT_SENT,
    Backoff,
    Failures,
    check_timeout,
)
from .errors import ApiError, ConfigError, Invalid, OutcomeUnknown, TepuiError, error_of

log = logging.getLogger("tepui")

Record = Mapping[str, Any] | str

DEFAULT_TIMEOUT = 300.0
MAX_REQUEST_BYTES = 1 << 20
# A stream forgets its longest-idle senders, and would take the next number of one of them for lost data.
MAX_IDLE_SECONDS = 3600.0
STATE_FORMAT = 1


@dataclass(frozen=True)
class _State:
    """All that a sender needs to continue after a restart."""

    stream: str
    name: str = field(default_factory=lambda: f"py-{uuid.uuid4().hex}")
    # The number of the first pending request, or else of the next one.
    number: int = 1
    pending: list[str] = field(default_factory=list)
    position: Any = None
    # What `position` becomes once the pending requests are acknowledged.
    next_position: Any = None
    sent_at: float = field(default_factory=time.time)
    format: int = STATE_FORMAT

    def renamed(self) -> "_State":
        return _State(self.stream, position=self.position)


class Sender:
    """Sends records to a stream exactly once. Threads that share a sender take turns.

    `receivers` are URLs, or a function that looks them up. `token` and `ca_cert` (PEM text or a path) belong to the
    stream's source; the cluster's credentials never go to a receiver. With the file `state`, the guarantee also holds
    across restarts of the process. `timeout` bounds the retries of one request, in seconds.
    """

    def __init__(
        self,
        stream: str,
        receivers: Iterable[str] | Callable[[], Iterable[str]],
        *,
        token: str | None = None,
        ca_cert: StrPath | None = None,
        state: StrPath | None = None,
        timeout: float = DEFAULT_TIMEOUT,
    ) -> None:
        check_timeout(timeout)
        self._requires_tls = ca_cert is not None
        # Loading the host's CAs is slow, so it waits for the first URL that needs them.
        self._has_cas = ca_cert is not None
        self._context = (
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if ca_cert is None else _tls.trusting(read_pem(ca_cert), "ca_cert")
        )
        self._discover = receivers if callable(receivers) else None
        self._urls = [] if callable(receivers) else self._check_urls(receivers)
        if not self._urls and self._discover is None:
            raise ConfigError("the list of receivers is empty")

        self._headers = {"Tepui-Job": stream}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token.strip()}"
        if not all(value.isascii() and value.isprintable() for value in self._headers.values()):
            raise ConfigError("the stream's name and token must be one line of ASCII")

        self._timeout = timeout
        self._lock = threading.Lock()
        self._pid = os.getpid()
        self._has_connected = False
        # How many records of the latest `send` are durable, including those that a `flush` has delivered.
        self._stored = 0
        self._file = None if state is None else _StateFile(Path(state))
        self._http = new_http_client(self._context)
        try:
            self._state = (self._file.load(stream) if self._file else None) or _State(stream)
            # Whether a receiver may have stored the first pending request.
            self._is_uncertain = bool(self._state.pending)
            self._send_pending(is_recovery=True)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections and releases the state file. Pending records stay in that file."""
        with self._lock:
            self._http.close()
            if self._file:
                self._file.close()

    @property
    def position(self) -> Any:
        """The `position` of the last `send` that had one and whose records are durable, or `None`."""
        return self._state.position

    def send(self, records: Iterable[Record] | Record, *, position: Any = None) -> None:
        """Returns once the records are durable. A mapping is sent as JSON, and a string as one line.

        `position` is any JSON value that says where to continue in the input. It is saved atomically with the records,
        which must then fit into one request of 1 MiB.

        After `OutcomeUnknown`, the records are pending: call `flush`, and do not send them again. An interrupt may also
        come before they are pending, so after `flush`, only `position` says whether they were stored.
        """
        bodies = _to_bodies([records] if isinstance(records, Mapping | str) else records)
        if position is not None and len(bodies) > 1:
            raise Invalid("records with a position must fit into 1 MiB; send fewer at a time", 413, "too_large")

        with self._lock:
            self._check_usable()
            if self._state.pending:
                raise TepuiError("the records of an earlier send are pending; call flush(), and do not send them again")

            state = self._state.renamed() if time.time() - self._state.sent_at > MAX_IDLE_SECONDS else self._state
            # The position is the same before and after a restart, and later changes of the caller's do not reach it.
            next_position = state.position if position is None else json.loads(json.dumps(position))
            if not bodies:
                state = replace(state, position=next_position)
            self._stored = 0
            # A crash after this write repeats the same requests.
            self._save(replace(state, pending=bodies, next_position=next_position))
            self._send_pending()

    def flush(self) -> None:
        """Returns once the pending records, if there are any, are durable."""
        with self._lock:
            self._check_usable()
            self._send_pending()

    def _check_usable(self) -> None:
        if self._http.is_closed:
            raise TepuiError("the sender is closed")
        # The stream would drop one of two requests with the same name and number.
        if self._pid != os.getpid():
            raise TepuiError("a forked process cannot use its parent's sender; create one in each process")

    def _save(self, state: _State) -> None:
        if self._file:
            self._file.save(state)
        self._state = state

    def _send_pending(self, is_recovery: bool = False) -> None:
        while self._state.pending:
            state = self._state
            try:
                self._deliver(state.pending[0])
            except (ApiError, ConfigError) as error:
                self._on_refusal(error)
                raise

            rest = state.pending[1:]
            position = state.position if rest else state.next_position
            advanced = replace(state, number=state.number + 1, pending=rest, position=position, sent_at=time.time())
            if rest:
                self._state = advanced
            else:
                self._save(advanced)
            self._stored += state.pending[0].count("\n")
            # The file does not say how many of its requests an earlier process has sent.
            self._is_uncertain = is_recovery and bool(rest)

    def _on_refusal(self, error: TepuiError) -> None:
        """Drops the pending records, unless an earlier attempt may have stored them and a later one can succeed."""
        if self._stored:
            error.add_note(f"The first {self._stored} records were stored.")
        if isinstance(error, Invalid):
            error.stored = self._stored

        if not self._is_uncertain:
            self._save(replace(self._state, pending=[]))
        elif isinstance(error, Invalid):
            error.add_note("An earlier attempt had no response, and may have stored these records.")
            self._save(self._state.renamed())
            self._is_uncertain = False
        else:
            error.add_note("The records are still pending, because an earlier attempt may have stored them.")

    def _deliver(self, body: str) -> None:
        """Repeats one request, at each receiver in turn, until it is acknowledged or refused."""
        headers = {**self._headers, "Tepui-Sender": self._state.name, "Tepui-Number": str(self._state.number)}
        deadline = time.monotonic() + self._timeout
        attempt_timeout = FIRST_ATTEMPT_TIMEOUT
        backoff = Backoff()
        failures = Failures("the stream has no HTTP receiver")
        if not self._urls:
            self._find_receivers()

        while True:
            response = None
            untrusted = 0
            for url in list(self._urls):
                seconds = max(min(attempt_timeout, deadline - time.monotonic()), MIN_ATTEMPT_TIMEOUT)
                timeout = httpx.Timeout(seconds, connect=min(seconds, CONNECT_TIMEOUT))
                was_uncertain = self._is_uncertain
                # This is set first, because an interrupt also leaves the outcome unknown.
                self._is_uncertain = True
                try:
                    response = self._http.post(
                        url, content=body.encode(), headers=headers, timeout=timeout, extensions={REPEATABLE: True}
                    )
                except httpx.RequestError as error:
                    self._is_uncertain = was_uncertain or not isinstance(error, NOT_SENT)
                    mismatch = _tls.describe_mismatch(error)
                    untrusted += mismatch is not None
                    reason = f"{url}: {mismatch or str(error) or type(error).__name__}"
                    failures.add_error(reason, error, is_shortened=seconds < attempt_timeout)
                    if isinstance(error, httpx.ReadTimeout):
                        attempt_timeout *= 2
                else:
                    if _is_acknowledgement(response):
                        self._has_connected = True
                        return

                    status = response.status_code
                    if status in (400, 401, 403, 413, 415, 421, 429):
                        self._is_uncertain = was_uncertain
                    # A discovered URL has the right scheme, so a 403 comes from another stream that has taken the port.
                    if status in (400, 401, 413, 415) or (status == 403 and self._discover is None):
                        raise error_of(response)
                    failures.add_response(url, response)
                self._urls.append(self._urls.pop(0))

            reason = failures.reason
            if untrusted and untrusted == len(self._urls) and not self._has_connected:
                raise ConfigError(f"no trusted receiver; check ca_cert: {reason}")

            delay = backoff.next(response)
            if time.monotonic() + delay >= deadline:
                raise OutcomeUnknown(f"no receiver acknowledged the records, which are pending until flush(): {reason}")
            log.info("retrying a request to stream %s: %s", self._state.stream, reason)
            time.sleep(delay)
            self._find_receivers()

    def _find_receivers(self) -> None:
        """Looks the receivers up. They outlast an outage of the masters or the driver, so an empty list is ignored."""
        if self._discover is not None and (urls := self._check_urls(self._discover())):
            # Different senders start at different receivers.
            first = hash(self._state.name) % len(urls)
            self._urls = urls[first:] + urls[:first]

    def _check_urls(self, urls: Iterable[str]) -> list[str]:
        checked = []
        for url in [urls] if isinstance(urls, str) else urls:
            scheme, _, address = url.rstrip("/").removesuffix("/records").partition("://")
            if scheme not in ("http", "https") or not is_address(address):
                raise ConfigError("a receiver's URL has the form http://HOST:PORT or https://HOST:PORT")
            if scheme == "http" and self._requires_tls:
                raise ConfigError(f"ca_cert is set, but the receiver {url} does not use TLS")
            if scheme == "https" and not self._has_cas:
                self._context.load_default_certs()
                self._has_cas = True
            checked.append(f"{scheme}://{address}/records")
        return checked


class _StateFile:
    """A sender's state on disk, which is locked against other senders and replaced atomically."""

    def __init__(self, path: Path) -> None:
        # Only this part of the package needs a Unix system.
        import fcntl

        self._path = path.resolve()
        try:
            self._lock_file = open(f"{self._path}.lock", "ab")  # noqa: SIM115
        except OSError as error:
            raise ConfigError(f"cannot create {path}.lock: {error.strerror}") from None
        try:
            fcntl.flock(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise ConfigError(f"another sender uses {path}; give each its own state file") from None

    def close(self) -> None:
        self._lock_file.close()

    def load(self, stream: str) -> _State | None:
        try:
            fields = json.loads(self._path.read_bytes())
            state = _State(**fields)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, TypeError) as error:
            raise ConfigError(f"{self._path} is not the state of a sender: {error}") from None

        if state.format != STATE_FORMAT or fields.keys() != asdict(state).keys():
            raise ConfigError(f"{self._path} is not the state of a sender of this release")
        if state.stream != stream:
            raise ConfigError(f"{self._path} belongs to the stream {state.stream!r}; use another state file")
        return state

    def save(self, state: _State) -> None:
        temporary = f"{self._path}.tmp"
        with open(temporary, "w", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            json.dump(asdict(state), file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, self._path)

        directory = os.open(self._path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def _is_acknowledgement(response: httpx.Response) -> bool:
    """Another program that has taken a receiver's port may also respond with 200."""
    try:
        return response.status_code == 200 and isinstance(response.json()["records"], int)
    except (ValueError, KeyError, TypeError):
        return False


def _to_json(value: object) -> object:
    if isinstance(value, datetime.date):
        return value.isoformat()
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"it has a value of type {type(value).__name__}")


_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_to_json)


def _to_bodies(records: Iterable[Record]) -> list[str]:
    """Returns the requests for the records, one record to a line."""
    bodies: list[list[str]] = []
    size = MAX_REQUEST_BYTES
    for index, record in enumerate(records):
        try:
            line = _to_line(record)
            length = len(line.encode())
            if length > MAX_REQUEST_BYTES:
                raise ValueError("it is larger than 1 MiB")
        except (TypeError, ValueError) as error:
            raise Invalid(f"records[{index}]: {error}; nothing was sent", key=f"records[{index}]") from None

        if size + length > MAX_REQUEST_BYTES:
            bodies.append([])
            size = 0
        bodies[-1].append(line)
        size += length
    return ["".join(lines) for lines in bodies]


def _to_line(record: object) -> str:
    if isinstance(record, Mapping):
        return _ENCODER.encode(record) + "\n"
    if not isinstance(record, str):
        raise TypeError(f"expected a mapping or a string, not {type(record).__name__}")

    line = record.removesuffix("\n").removesuffix("\r")
    if "\n" in line or not line.strip():
        raise ValueError("a string must be one line that is not blank")
    return line + "\n"
