"""Snakemake's executor `tepui`, which runs each job or group as a batch job in the shared working directory.

Snakemake finds a plugin only by the name of its top-level package.
"""

import asyncio
import getpass
import itertools
import math
import os
import re
import shlex
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from snakemake_interface_common.exceptions import WorkflowError
from snakemake_interface_executor_plugins.executors.base import SubmittedJobInfo
from snakemake_interface_executor_plugins.executors.remote import RemoteExecutor
from snakemake_interface_executor_plugins.jobs import JobExecutorInterface
from snakemake_interface_executor_plugins.settings import CommonSettings, ExecutorSettingsBase, SharedFSUsage

import tepui
from tepui._integration import OUTAGE, TemporarySecret, describe_end, read_tail, to_name, validate, wait_until_stopped

# Each job runs Snakemake again, in the same container as the rule.
SNAKEMAKE_MEM_MIB = 256
DEFAULT_MEM_MIB = 1024
LOG_DIRECTORY = Path(".snakemake/tepui_logs")
LOG_TAIL_BYTES = 256 << 10
STOP_THREADS = 16
STOP_TIMEOUT_S = 30
ENVIRONMENT_FILE = "snakemake-environment.sh"


def _flag(description: str) -> dict[str, object]:
    return {"help": description, "type": str}


def _list_flag(description: str) -> dict[str, object]:
    # Without a parser, some versions of Snakemake convert the whole list to one string.
    return {**_flag(description), "nargs": "+", "parse_func": list, "unparse_func": list}


@dataclass
class ExecutorSettings(ExecutorSettingsBase):
    """The flags `--tepui-*`."""

    role: str | None = field(default=None, metadata=_flag("Role of the jobs. By default your first."))
    user: str | None = field(default=None, metadata=_flag("Unix user of the jobs. By default yours."))
    constraints: list[str] | None = field(
        default=None, metadata=_list_flag("Constraints on the agents, such as 'rack == r1'.")
    )
    secrets: list[str] | None = field(
        default=None, metadata=_list_flag("Secrets of the role, each as NAME or NAME,env=VARIABLE.")
    )
    expire_after: str = field(default="24h", metadata=_flag("How long Tepui keeps a failed or canceled job."))


common_settings = CommonSettings(
    non_local_exec=True,
    implies_no_shared_fs=False,
    job_deploy_sources=False,
    pass_envvar_declarations_to_cmd=False,
    auto_deploy_default_storage_provider=False,
)


class Executor(RemoteExecutor):
    """Submits jobs from Snakemake's main thread, and polls them from its status thread."""

    def __post_init__(self) -> None:
        if not self.workflow.storage_settings.assume_common_workdir:
            raise WorkflowError("the tepui executor needs a shared working directory; remove --shared-fs-usage")
        if self.workflow.remote_execution_settings.immediate_submit:
            raise WorkflowError("the tepui executor does not support --immediate-submit")

        self._prefix = f"snakemake-{uuid.uuid4().hex[:8]}-"
        self._numbers = itertools.count(1)
        # The base class hides its jobs from `cancel_jobs` while it polls them, and knows none during its submission.
        self._unfinished: dict[str, tepui.Job] = {}
        self._reported_waits: set[str] = set()
        self._secret: TemporarySecret | None = None
        self._environment_path: str | None = None
        try:
            self._client = tepui.Client()
            self._template = self._build_template(self.executor_settings or ExecutorSettings())
            self._template["role"] = validate(self._client, {**self._template, "name": "snakemake", "command": "true"})
        except tepui.TepuiError as error:
            raise WorkflowError(f"cannot use Tepui: {error}") from None

    def _build_template(self, settings: ExecutorSettings) -> dict[str, Any]:
        has_same_software = SharedFSUsage.SOFTWARE_DEPLOYMENT in self.workflow.storage_settings.shared_fs_usage
        template = {
            "kind": "batch",
            "working_dir": os.getcwd(),
            "role": settings.role,
            "user": settings.user or getpass.getuser(),
            "constraints": settings.constraints,
            "secrets": settings.secrets,
            "expire_after": settings.expire_after,
            "env": {"PATH": os.environ.get("PATH", os.defpath)} if has_same_software else None,
        }
        return {key: value for key, value in template.items() if value is not None}

    def _pass_variables(self) -> None:
        """Stores the declared variables where only the jobs can read them: in a secret, or else in a private file."""
        variables = self.envvars()
        if self._environment_path is not None or not variables:
            return

        for name in variables:
            if not re.fullmatch("[A-Za-z_][A-Za-z0-9_]*", name):
                raise WorkflowError(f"cannot pass the variable {name!r}, because a shell does not allow its name")
        script = os.fsencode("".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items()))

        if self._client.is_secure:
            self._secret = TemporarySecret(self._client, self._template["role"], script)
            binding = f"{self._secret.name},file={ENVIRONMENT_FILE}"
            self._template["secrets"] = [*self._template.get("secrets", ()), binding]
            self._environment_path = f'"$MESOS_SANDBOX/{ENVIRONMENT_FILE}"'
        else:
            path = Path(self.tmpdir, ENVIRONMENT_FILE)
            path.touch(mode=0o600)
            path.write_bytes(script)
            self._environment_path = shlex.quote(str(path))

    def get_job_exec_prefix(self, job: JobExecutorInterface) -> str:
        return f". {self._environment_path}" if self._environment_path else ""

    def run_job(self, job: JobExecutorInterface) -> None:
        name = f"{self._prefix}{next(self._numbers)}-{to_name(job.name, 32)}"
        try:
            self._pass_variables()
            script = self.get_jobscript(job)
            self.write_jobscript(job, script)
            spec = {**self._template, **_translate_resources(job), "name": name, "args": [script]}

            self._unfinished[name] = self._client.job(name, role=spec["role"])
            self._submit(spec)
        except tepui.TepuiError as error:
            raise WorkflowError(f"cannot submit {job.name} to Tepui: {error}") from None

        self.logger.info(f"Submitted job {job.jobid} as the Tepui job {name}.")
        self.report_job_submission(SubmittedJobInfo(job, external_jobid=name))

    def _submit(self, spec: dict[str, Any]) -> None:
        # An error here would cancel all jobs of the workflow, which an outage of the masters does not harm.
        while True:
            try:
                self._client.run(spec, if_exists="attach")
                return
            except OUTAGE as error:
                self.logger.warning(f"Still submitting {spec['name']}: {error}")

    async def check_active_jobs(self, active_jobs: list[SubmittedJobInfo]) -> AsyncIterator[SubmittedJobInfo]:
        if not active_jobs:
            await asyncio.sleep(0.1)
            return

        try:
            async with self.status_rate_limiter:
                listed = {job.name: job for job in self._client.jobs(role=self._template["role"], prefix=self._prefix)}
        except OUTAGE as error:
            self.logger.warning(f"Cannot check the jobs: {error}")
            for info in active_jobs:
                yield info
            return

        for info in active_jobs:
            # After a cancellation, the main thread owns the jobs.
            if not self.wait or not self._finish(info, listed.get(info.external_jobid)):
                yield info

    def _finish(self, info: SubmittedJobInfo, status: tepui.JobStatus | None) -> bool:
        """Reports the result of a job that has ended, and returns whether it has."""
        job = self._client.job(info.external_jobid, role=self._template["role"])
        if status is not None and not status.done:
            if status.raw["waiting_reason"] and job.name not in self._reported_waits:
                self._reported_waits.add(job.name)
                self.logger.info(f"The Tepui job {job.name} waits: {status.raw['waiting_reason']}")
            return False

        if status is not None and status.succeeded:
            self.report_job_success(info)
            # A job driver holds a limited number of jobs, which a large workflow would reach before they expire.
            self._stop(job, purge=True)
        else:
            try:
                # The list has no messages. It also omits a job whose submission waits for the job driver.
                status = job.status()
            except OUTAGE:
                return False
            except tepui.NotFound:
                self.report_job_error(info, msg=f"The Tepui job {job.name} was deleted or has expired. ")
            else:
                if not status.done or status.succeeded:
                    return False
                message = f"The Tepui job {job.name} did not succeed: {describe_end(status)}. "
                self.report_job_error(info, msg=message, aux_logs=[self._save_logs(job)])

        self._unfinished.pop(job.name, None)
        self._reported_waits.discard(job.name)
        return True

    def _save_logs(self, job: tepui.Job) -> str:
        path = LOG_DIRECTORY / f"{job.name}.log"
        path.parent.mkdir(parents=True, exist_ok=True)
        tails = [read_tail(job, LOG_TAIL_BYTES, stderr=stderr) for stderr in (False, True)]
        path.write_text("".join(tails), encoding="utf-8")
        return str(path)

    def cancel_jobs(self, active_jobs: list[SubmittedJobInfo]) -> None:
        # The status thread must not report the stopped jobs as failures.
        with self.lock:
            self.wait = False
        self._stop_unfinished()

    def shutdown(self) -> None:
        super().shutdown()
        # After an error in the status thread, Snakemake shuts down without canceling.
        self._stop_unfinished()
        if self._secret is not None:
            self._secret.close()
            self._secret = None
        self._client.close()

    def _stop_unfinished(self) -> None:
        """Stops the jobs, and waits for them, so that a new run of the workflow does not race with their writes."""
        jobs = list(self._unfinished.copy().values())
        self._unfinished.clear()
        with ThreadPoolExecutor(STOP_THREADS) as pool:
            is_stopped = list(pool.map(self._stop, jobs))
            list(pool.map(self._await_exit, itertools.compress(jobs, is_stopped)))

    def _stop(self, job: tepui.Job, *, purge: bool = False) -> bool:
        try:
            job.stop(purge=purge)
        except tepui.NotFound:
            return False
        except tepui.TepuiError as error:
            self.logger.warning(f"Cannot stop the Tepui job {job.name}: {error}")
            return False
        return True

    def _await_exit(self, job: tepui.Job) -> None:
        try:
            has_exited = wait_until_stopped(job, STOP_TIMEOUT_S)
        except tepui.TepuiError:
            has_exited = False
        if not has_exited:
            self.logger.warning(f"The Tepui job {job.name} is stopping, and may still write its output.")


def _translate_resources(job: JobExecutorInterface) -> dict[str, Any]:
    """Returns the keys `resources` and `timeout` of a job."""

    def read(name: str) -> float | None:
        value = job.resources.get(name)
        # Snakemake's placeholder for a value that depends on files which do not exist yet, as within a group.
        if str(value) == "<TBD>":
            return None
        if value is not None and not isinstance(value, int | float):
            raise WorkflowError(f"the resource {name} of {job.name} is {value!r}, and must be a number")
        return value

    mem_mb = read("mem_mb")
    mem_mib = DEFAULT_MEM_MIB if mem_mb is None else math.ceil(mem_mb * 10**6 / 2**20)
    keys: dict[str, Any] = {"resources": {"cpus": max(job.threads, 0.1), "mem": mem_mib + SNAKEMAKE_MEM_MIB}}
    if gpus := read("gpu"):
        keys["resources"]["gpus"] = gpus
    if minutes := read("runtime"):
        keys["timeout"] = f"{math.ceil(minutes * 60)}s"
    return keys
