"""What the integrations share: job names, the end of a job's logs, and secrets that last as long as their owner."""

import base64
import logging
import re
import threading
import uuid
from typing import Any

from . import Client, Job, JobStatus
from .errors import NotFound, OutcomeUnknown, TepuiError, Unavailable, WaitTimeout

log = logging.getLogger("tepui")

# The errors of a cluster without a leader or a job driver, which pass by themselves.
OUTAGE = (Unavailable, OutcomeUnknown)

MAX_DESCRIBED_TASKS = 3
SECRETS_PATH = "/tepui/v1/secrets"
SECRET_PREFIX = "tepui-temporary-"
SECRET_RENEWAL_INTERVAL_S = 3600
SECRET_LIFETIME_MS = 24 * 3600 * 1000


def to_name(text: str, max_length: int) -> str:
    """Returns the text with only the characters of a job's name."""
    return re.sub("[^a-z0-9_]+", "-", text.lower())[:max_length].strip("-_") or "job"


def wait_until_stopped(job: Job, timeout_s: float) -> bool:
    """Returns whether the tasks of a stopped job have ended in time."""
    try:
        job.wait(timeout_s, until="stopped")
    except WaitTimeout:
        return False
    except NotFound:
        pass
    return True


def describe_end(status: JobStatus) -> str:
    """Returns the state of a job that has not succeeded, and how its last unsuccessful tasks ended."""
    tasks = [task for task in status.raw["tasks"] if task["exit_code"] != 0 and task["message"]]
    causes = [f"index {task['index']}: {task['message']}" for task in tasks[-MAX_DESCRIBED_TASKS:]]
    return "; ".join([status.state, *causes])


def read_tail(job: Job, size: int, *, stderr: bool) -> str:
    """Returns the end of a log, or why it cannot be read."""
    try:
        return job.logs(stderr=stderr, tail=size)
    except TepuiError as error:
        return f"(cannot read the log: {error})\n"


class TemporarySecret:
    """A secret that is deleted by `close`, or a day after its owner has died.

    The masters expire no secret. The owner therefore sets it again every hour, and each new temporary secret deletes
    those of its role that have not been set for a day.
    """

    def __init__(self, client: Client, role: str, value: bytes) -> None:
        self.name = SECRET_PREFIX + uuid.uuid4().hex
        self._client = client
        self._role = role
        self._value = base64.b64encode(value).decode()
        self._closed = threading.Event()

        self._change(self.name, value=self._value)
        try:
            self._delete_abandoned()
        except TepuiError as error:
            log.warning("cannot look for abandoned secrets: %s", error)

        self._renewer = threading.Thread(target=self._renew, name="tepui-secret", daemon=True)
        self._renewer.start()

    def close(self) -> None:
        """Deletes the secret. Running tasks keep its value."""
        self._closed.set()
        # A renewal in progress would bring the secret back.
        self._renewer.join()
        self._delete(self.name)

    def _change(self, name: str, **change: object) -> None:
        self._client.request("POST", SECRETS_PATH, json={"role": self._role, "name": name, **change}, idempotent=True)

    def _delete(self, name: str) -> None:
        try:
            self._change(name, delete=True)
        except NotFound:
            pass
        except TepuiError as error:
            log.warning("cannot delete the secret %s: %s", name, error)

    def _delete_abandoned(self) -> None:
        listed = self._client.request("GET", SECRETS_PATH).json()
        times = {secret["name"]: secret["updated_ms"] for secret in listed if secret["role"] == self._role}
        # All of these times come from the masters' clocks.
        now_ms = times.get(self.name, 0)
        for name, updated_ms in times.items():
            if name.startswith(SECRET_PREFIX) and now_ms - updated_ms > SECRET_LIFETIME_MS:
                self._delete(name)

    def _renew(self) -> None:
        while not self._closed.wait(SECRET_RENEWAL_INTERVAL_S):
            try:
                self._change(self.name, value=self._value)
            except TepuiError as error:
                log.warning("cannot renew the secret %s: %s", self.name, error)


def validate(client: Client, spec: dict[str, Any]) -> str:
    """Raises `Invalid` for a mistake in the job, logs its warnings, and returns the role in which it would run."""
    for warning in client.validate(spec):
        log.warning("%s", warning)
    return str(spec.get("role") or client._submitter_defaults()["role"])
