"""Services and batch jobs."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

from . import _resource
from ._transport import Transport
from .errors import Conflict

JOBS = "/tepui/v1/jobs"


@dataclass(frozen=True)
class JobStatus:
    """A job at one time. `raw` is the route's whole description of it."""

    name: str
    kind: str
    state: str
    done: bool
    succeeded: bool
    exit_code: int | None
    message: str
    raw: dict[str, Any] = field(repr=False)


def status_of(job: dict[str, Any], run: int | None = None) -> JobStatus:
    """Describes a run of a job while the job lists it, and otherwise the job."""
    subject = next((listed for listed in job.get("runs", ()) if listed["run"] == run), job)
    state = subject["state"]
    return JobStatus(
        name=job["name"],
        kind=job["kind"],
        state=state,
        done=state in ("succeeded", "failed", "stopped"),
        succeeded=state == "succeeded",
        exit_code=subject["exit_code"],
        message=job["waiting_reason"] or "",
        raw=job,
    )


class Job:
    """A handle of a job, from `Client.run` or `Client.job`.

    `run` is the batch run that it refers to, or `None` for the latest. `attached` says that `Client.run` found the job
    instead of submitting it.
    """

    def __init__(
        self,
        transport: Transport,
        name: str,
        role: str | None = None,
        run: int | None = None,
        version: int | None = None,
        attached: bool = False,
        warnings: Iterable[str] = (),
    ) -> None:
        self.name = name
        self.role = role
        self.run = run
        self.version = version
        self.attached = attached
        self.warnings = list(warnings)
        self._transport = transport
        self._path = _resource.path_of(JOBS, name)

    def __repr__(self) -> str:
        return f"Job(name={self.name!r}, role={self.role!r}, run={self.run})"

    def status(self) -> JobStatus:
        """Returns the current status."""
        return status_of(_resource.read(self._transport, self._path, {"role": self.role}), self.run)

    def wait(self, timeout: float | None = None, *, until: Literal["stopped", "deleted"] | None = None) -> JobStatus:
        """Waits until a batch run has ended or a service is rolled out. A failure is returned, not raised.

        Raises `WaitTimeout` after `timeout` seconds.
        """
        goal: dict[str, Any] = {"version": self.version} if self.run is None else {"run": self.run}
        params = {"role": self.role, **({"until": until} if until else goal)}
        try:
            result = _resource.wait(self._transport, self._path, params, timeout)
        except Conflict as error:
            if error.key != "version":
                raise
            # A batch job with a schedule also has no run when it is submitted.
            result = _resource.wait(self._transport, self._path, {"role": self.role}, timeout)

        last = status_of(result["job"], self.run) if result["job"] else None
        return JobStatus(
            name=self.name,
            kind=last.kind if last else "",
            state=last.state if last else "deleted",
            done=True,
            succeeded=bool(result["succeeded"]),
            exit_code=result["exit_code"],
            message=result["message"],
            raw=result["job"] or {},
        )

    def logs(self, *, index: int = 0, stderr: bool = False, tail: int | None = None) -> str:
        """Returns what the latest attempt of a task has written so far, or its last `tail` bytes."""
        return "".join(self._read(index, stderr, tail, follow=False))

    def follow(self, *, index: int = 0, stderr: bool = False, tail: int | None = None) -> Iterator[str]:
        """Waits for a task to start, and yields pieces of its output until that attempt ends."""
        return self._read(index, stderr, tail, follow=True)

    def scale(self, count: int) -> None:
        """Sets the number of a service's instances. `wait` then waits for them."""
        body = json.dumps({"count": count}).encode()
        change = _resource.change(self._transport, "POST", f"{self._path}/scale", {"role": self.role}, body)
        self.version = change["version"]

    def stop(self, *, purge: bool = False) -> None:
        """Stops the job, and with `purge` deletes it. `wait(until=…)` waits for its tasks to end."""
        if purge:
            _resource.change(self._transport, "DELETE", self._path, {"role": self.role})
        else:
            _resource.change(self._transport, "POST", f"{self._path}/stop", {"role": self.role})

    def _read(self, index: int, stderr: bool, tail: int | None, follow: bool) -> Iterator[str]:
        params = {"role": self.role, "file": "stderr" if stderr else "stdout"}
        start = {"index": index, "run": self.run, **({"offset": 0} if tail is None else {"tail": tail})}
        return _resource.read_logs(self._transport, self._path, params, start, follow)
