"""What the routes of jobs and streams share: changes with one idempotency key, pages, long polls and logs."""

import logging
import time
import uuid
from collections.abc import Iterator, Mapping
from numbers import Real
from typing import Any
from urllib.parse import quote

import httpx

from ._transport import FIRST_ATTEMPT_TIMEOUT, Effect, Request, Transport
from .errors import Invalid, NotFound, TepuiError, Unavailable, WaitTimeout

log = logging.getLogger("tepui")

Json = dict[str, Any]

POLL_SECONDS = 20.0
# How long a wait may outlast its timeout, for the last response.
WAIT_GRACE = 2.0
FOLLOW_INTERVAL = 0.25


def path_of(collection: str, name: str) -> str:
    """Returns the path of a job or stream."""
    if name in ("", ".", ".."):
        raise Invalid(f"{name!r} is not a valid name", code="invalid_request", key="name")
    return f"{collection}/{quote(name, safe='')}"


def call(transport: Transport, request: Request, timeout: float | None = None) -> Json:
    """Returns the JSON response of a resource route."""
    try:
        response = transport.call(request, timeout)
    except NotFound as error:
        if error.code not in (None, "unknown_endpoint"):
            raise
        remedy = "the masters need release 0.3.0, or a later one that has it"
        raise TepuiError(f"the server has no route {request.path}; {remedy}") from None

    return decode(request, response)


def decode(request: Request, response: httpx.Response) -> Json:
    """Returns the JSON body of a response."""
    try:
        result: Json = response.json()
    except ValueError:
        raise TepuiError(f"the response to {request.path} is not JSON; check the masters' addresses") from None
    return result


def read(transport: Transport, path: str, params: Mapping[str, Any]) -> Json:
    """Reads a route."""
    return call(transport, Request("GET", path, Effect.READ, params))


def change(
    transport: Transport,
    method: str,
    path: str,
    params: Mapping[str, Any],
    body: bytes | None = None,
    media_type: str = "application/json",
    key: str | uuid.UUID | None = None,
) -> Json:
    """Makes a change once, however often it is sent, and logs its warnings."""
    key = str(key) if isinstance(key, uuid.UUID) else key
    if not isinstance(key, str | None):
        reason = f"an idempotency key is a string or a UUID, not {type(key).__name__}"
        raise Invalid(reason, code="invalid_request", key="Idempotency-Key")
    if key is not None and not (0 < len(key) < 256 and key.isascii() and key.isprintable() and key == key.strip()):
        reason = "an idempotency key has 1 to 255 printable ASCII characters, and no space at its ends"
        raise Invalid(reason, code="invalid_request", key="Idempotency-Key")

    headers = {"Idempotency-Key": key or uuid.uuid4().hex}
    if body is not None:
        headers["Content-Type"] = media_type

    result = call(transport, Request(method, path, Effect.IDEMPOTENT, params, headers, body))
    for warning in result.get("warnings", ()):
        log.warning("%s: %s", result["name"], warning)
    return result


def list_all(transport: Transport, path: str, params: Mapping[str, Any]) -> Iterator[Json]:
    """Yields the items of all pages."""
    cursor = None
    while True:
        page = read(transport, path, {**params, "cursor": cursor})
        yield from page["items"]
        cursor = page["next_cursor"]
        if cursor is None:
            return


def deadline_after(timeout: object) -> float:
    """Returns when a wait ends, on the monotonic clock."""
    if timeout is None:
        return float("inf")
    if not isinstance(timeout, Real):
        reason = f"timeout must be a number of seconds, such as 30, or None, not {timeout!r}"
        raise Invalid(reason, code="invalid_request", key="timeout")
    return time.monotonic() + float(timeout)


def wait(transport: Transport, path: str, params: Mapping[str, Any], timeout: float | None) -> Json:
    """Repeats a long poll until it is done."""
    deadline = deadline_after(timeout)
    while True:
        seconds = max(0.0, min(POLL_SECONDS, deadline - time.monotonic()))
        poll = {**params, "timeout": f"{round(seconds * 1000)}ms"}
        request = Request("GET", f"{path}/wait", Effect.READ, poll, attempt_timeout=seconds + FIRST_ATTEMPT_TIMEOUT)
        limit = min(seconds + transport.timeout, max(0.0, deadline - time.monotonic()) + WAIT_GRACE)
        try:
            result = call(transport, request, limit)
        except Unavailable as error:
            if limit == seconds + transport.timeout:
                raise
            raise WaitTimeout(f"no result within {timeout} s: {error}") from None

        if result["done"]:
            return result
        if time.monotonic() >= deadline:
            raise WaitTimeout(f"no result within {timeout} s: {result['message']}")


def read_logs(
    transport: Transport, path: str, params: Mapping[str, Any], start: Mapping[str, Any], follow: bool
) -> Iterator[str]:
    """Yields the output of the task that `start` selects: what exists now or, with `follow`, all until its end."""
    position = start
    end = None
    while True:
        part = read(transport, f"{path}/logs", {**params, **position})
        if part["offset"] > position.get("offset", part["offset"]):
            log.warning("the agent has discarded the output of %s before byte %d", part["task_id"], part["offset"])
        if part["data"]:
            yield part["data"]

        # A task that keeps writing must not keep a single read going.
        end = part["size"] if end is None else end
        is_at_end = not part["data"] or part["next_offset"] >= end
        if part["complete"] or (is_at_end and not follow):
            return

        if part["task_id"] is not None:
            position = {"task": part["task_id"], "offset": part["next_offset"]}
        if not part["data"]:
            time.sleep(FOLLOW_INTERVAL)
