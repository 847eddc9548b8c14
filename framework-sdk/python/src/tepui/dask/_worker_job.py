"""Supervisor of one Dask worker: submits its job, and submits another when the worker fails or is lost.

    submit -> starting -> connected -> disconnected -> stop the job -> submit
                 |
                 +-> the job ends -> log its output, back off -> submit

Only a starting worker causes requests to the masters. Dask's scheduler notices the loss of a connected one.
"""

import asyncio
import contextlib
import itertools
import json
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from distributed import Scheduler
from distributed.deploy.spec import ProcessInterface

from .. import Client, Job
from .._integration import OUTAGE, describe_end, read_tail
from ..errors import NotFound, TepuiError

log = logging.getLogger("tepui.dask")

T = TypeVar("T")

PROGRAM_FILE = "tepui_dask_worker.py"
OPTIONS_FILE = "dask-worker.json"
# This also bounds the jobs that wait in the queue when the client dies.
MAX_STARTING_WORKERS = 32
POLL_INTERVAL_S = 1.0
MAX_RETRY_DELAY_S = 60.0
WAIT_REPORT_DELAY_S = 10.0
LOG_TAIL_BYTES = 4000


async def call_in_thread(function: Callable[[], T]) -> T:
    """Runs a blocking call outside the event loop, unless the interpreter is exiting and starts no more threads."""
    try:
        future = asyncio.get_running_loop().run_in_executor(None, function)
    except RuntimeError:
        return function()
    return await future


@dataclass
class WorkerTemplate:
    """What the workers of one cluster share."""

    client: Client
    # A job file without the worker's own files. Its name is the prefix of the jobs' names.
    job: dict[str, Any]
    options: dict[str, Any]
    # None while the cluster starts or closes.
    scheduler: Scheduler | None = None
    starting: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_STARTING_WORKERS))
    numbers: Iterator[int] = field(default_factory=itertools.count)

    def render(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the job of a worker, under a new name."""
        contents = {
            PROGRAM_FILE: Path(__file__).with_name("_worker_main.py").read_text(),
            OPTIONS_FILE: json.dumps({**self.options, **options}),
        }
        files = [{"path": path, "content": content, "template": False} for path, content in contents.items()]
        name = f"{self.job['name']}-{next(self.numbers)}"
        return {**self.job, "name": name, "files": [*self.job.get("files", ()), *files]}


class WorkerJob(ProcessInterface):
    """A worker as `SpecCluster` sees it. It keeps its name in Dask while its jobs change."""

    def __init__(self, address: str, *, name: int, template: WorkerTemplate, **_: object) -> None:
        super().__init__()
        self.name = name
        self.job: Job | None = None
        self._scheduler_address = address
        self._template = template
        self._client = template.client
        self._submission: asyncio.Future[Job] | None = None
        self._supervisor: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._supervisor = asyncio.create_task(self._supervise())
        await super().start()

    async def close(self) -> None:
        if self._supervisor is not None:
            self._supervisor.cancel()
            await asyncio.wait([self._supervisor])
        # A submission in progress would otherwise create its job after the deletion.
        if self._submission is not None:
            with contextlib.suppress(TepuiError):
                await self._submission

        # SpecCluster passes names where the scheduler expects addresses, so it retires no worker.
        if (scheduler := self._template.scheduler) is not None:
            await scheduler.retire_workers(names=[self.name], close_workers=True)
        await self._delete_job()
        await super().close()

    def _find_address(self) -> str | None:
        scheduler = self._template.scheduler
        return None if scheduler is None else scheduler.aliases.get(self.name)

    async def _supervise(self) -> None:
        delay = POLL_INTERVAL_S
        while True:
            try:
                async with self._template.starting:
                    is_connected = await self._launch()
            except TepuiError as error:
                log.warning("cannot start worker %s: %s", self.name, error)
                await self._delete_job()
                is_connected = False

            if not is_connected:
                await asyncio.sleep(delay)
                delay = min(delay * 2, MAX_RETRY_DELAY_S)
                continue

            delay = POLL_INTERVAL_S
            while self._find_address() is not None:
                await asyncio.sleep(POLL_INTERVAL_S)
            await self._abandon_job()

    async def _launch(self) -> bool:
        """Submits a job, and returns whether its worker has connected."""
        spec = self._template.render({"scheduler_ip": self._scheduler_address, "name": self.name})
        job = self.job = self._client.job(spec["name"], role=spec["role"])
        self._submission = asyncio.ensure_future(call_in_thread(lambda: self._client.run(spec)))
        await asyncio.shield(self._submission)

        report_at = time.monotonic() + WAIT_REPORT_DELAY_S
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._find_address() is not None:
                return True
            try:
                status = await call_in_thread(job.status)
            except OUTAGE:
                continue

            if status.done:
                cause = describe_end(status)
                output = await call_in_thread(lambda: read_tail(job, LOG_TAIL_BYTES, stderr=True))
                log.warning("job %s ended before its worker connected: %s\n%s", job.name, cause, output)
                # The job stays until it expires, so that its logs can be read.
                self.job = None
                return False

            if status.raw["waiting_reason"] and time.monotonic() > report_at:
                log.warning("job %s waits: %s", job.name, status.raw["waiting_reason"])
                report_at = math.inf

    async def _abandon_job(self) -> None:
        """Stops the job of a worker that has disconnected, and keeps it for its logs."""
        if (job := self.job) is None or self._template.scheduler is None:
            return

        log.warning("replacing worker %s, which has disconnected; see `tepui job status %s`", self.name, job.name)
        self.job = None
        await self._stop(job, purge=False)

    async def _delete_job(self) -> None:
        if (job := self.job) is not None:
            await self._stop(job, purge=True)
            self.job = None

    async def _stop(self, job: Job, *, purge: bool) -> None:
        try:
            await call_in_thread(lambda: job.stop(purge=purge))
        except NotFound:
            pass
        except TepuiError as error:
            log.warning("cannot stop job %s: %s", job.name, error)
