"""Exceptions of the package. Their messages never quote a token."""

from collections.abc import Mapping, Sequence
from typing import Any

import httpx

MAX_MESSAGE_LENGTH = 4000


class TepuiError(Exception):
    """Base class of the package's exceptions."""


class ConfigError(TepuiError):
    """The settings are invalid, or do not fit the cluster. Nothing was sent."""


class Unavailable(TepuiError):
    """No server accepted the request in time. It had no effect."""


class OutcomeUnknown(TepuiError):
    """The request may or may not have taken effect."""

    idempotency_key: str | None = None
    """For a submission, the key with which it can be repeated safely."""


class WaitTimeout(TepuiError, TimeoutError):
    """A wait reached its timeout. The work continues."""


class Fenced(TepuiError):
    """This generation of a driver has been replaced, or has lost its lease. It must exit."""


class SubscriptionError(TepuiError):
    """The masters have refused or removed the framework for good."""


class ApiError(TepuiError):
    """A refusal. `code` names its kind, and `key` is the offending key or parameter, if there is one.

    `problems` lists every mistake of a job file, each with `key`, `line` and `message`.
    """

    def __init__(
        self,
        message: str,
        status: int = 400,
        code: str | None = None,
        key: str | None = None,
        problems: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.code = code
        self.key = key
        self.problems = list(problems)


class Invalid(ApiError):
    """The request, the job file or a record is invalid or too large."""

    stored: int = 0
    """For `Sender.send`, how many of its first records were stored by earlier requests."""


class Unauthorized(ApiError):
    """The credentials are missing, expired or revoked."""


class Forbidden(ApiError):
    """The caller may not do this."""


class NotFound(ApiError):
    """The object does not exist, or no longer does."""


class Conflict(ApiError):
    """The request conflicts with the current state."""


_CLASSES: dict[int, type[ApiError]] = {
    400: Invalid,
    401: Unauthorized,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    410: NotFound,
    413: Invalid,
    415: Invalid,
    422: Invalid,
}


def error_of(response: httpx.Response) -> ApiError:
    """Returns the exception for a refusal, whose body is an error object or plain text."""
    status = response.status_code
    error_class = _CLASSES.get(status, ApiError)
    try:
        error = response.json()["error"]
        return error_class(error["message"], status, error["code"], error.get("key"), error.get("problems", ()))
    except (ValueError, KeyError, TypeError):
        message = response.text.strip()[:MAX_MESSAGE_LENGTH] or f"HTTP status {status}"
        return error_class(message, status, response.headers.get("Tepui-Error-Class", "").lower() or None)
