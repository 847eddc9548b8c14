"""The operators, which run at most one job at a time for a task instance, however its tries end.

A try records the job's name in Airflow's task state store before it submits the job. The next try decides from that:

    the recorded job          the next try
    runs or has succeeded     attaches to it
    does not exist            submits it under the recorded name, which a late earlier request cannot duplicate
    has failed or is stopped  submits a new one
    precedes a clearing       stops it, waits for its end, and submits a new one

Clearing keeps a task's state. It shows in `max_tries`, which Airflow sets to the tries so far plus `retries`.
"""

import json
import os
import re
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from airflow.sdk import BaseOperator, Context
from airflow.sdk.exceptions import AirflowException, AirflowFailException, AirflowTaskTimeout

from .. import Client, Job, JobStatus
from .._integration import OUTAGE, describe_end, to_name, wait_until_stopped
from ..errors import Invalid, NotFound, TepuiError
from ._hook import TepuiHook
from ._logs import LogFollower

T = TypeVar("T")

STATE_KEY = "tepui_job"
# Airflow sends SIGKILL five seconds after SIGTERM, so no wait may keep the operator from noticing the latter.
KILL_CHECK_INTERVAL_S = 0.2
SPARK_PATH_KEYS = ("application", "properties_file", "jars", "py_files", "files", "archives")


def _read_counters(context: Context) -> dict[str, int]:
    ti = context["ti"]
    clear_number = getattr(context.get("dag_run"), "clear_number", None) or 0
    return {"max_tries": ti.max_tries, "try_number": ti.try_number, "clear_number": clear_number}


def _is_cleared(record: Mapping[str, Any], counters: Mapping[str, int], retries: int) -> bool:
    """Returns whether the task instance was cleared after the try that wrote `record`."""
    if record["max_tries"] != counters["max_tries"]:
        return True

    # With fewer `retries`, a clearing can arrive at the same `max_tries`. Older records have no other counter.
    recorded_try = record.get("try_number", counters["try_number"] - 1)
    if not recorded_try <= counters["max_tries"] - retries < counters["try_number"]:
        return False

    # That edit alone, between two tries, must not repeat a job. The DAG run counts the clearings of all its tasks.
    return bool(record.get("clear_number", 0) != counters["clear_number"])


class TepuiJobOperator(BaseOperator):
    """Runs a batch job, copies its output to the task's log, and fails if the job does. Returns the job's name.

    Args:
        job: The keys of a job file. `name` is optional, and only the start of the job's name. Templated.
        files: Files to upload, each as `PATH` or `PATH#NAME`, relative to the DAG's directory. Templated.
        tepui_conn_id: The connection, or None for the worker's variables and client file.
        keep_job: Keep a job that has succeeded until it expires, as one that has failed is kept.
        poll_interval: Seconds between requests for the status and the logs.
    """

    template_fields: Sequence[str] = ("job", "files")

    def __init__(
        self,
        *,
        job: Mapping[str, Any],
        files: Sequence[str] = (),
        tepui_conn_id: str | None = TepuiHook.default_conn_name,
        keep_job: bool = False,
        poll_interval: float = 2.0,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.job = job
        self.files = files
        self.tepui_conn_id = tepui_conn_id
        self.keep_job = keep_job
        self.poll_interval = poll_interval
        self._is_killed = False

    def execute(self, context: Context) -> str:
        if "task_state_store" not in context:
            raise AirflowFailException("the Tepui operators need Airflow 3.3 or newer")

        spec = self._build_spec(context)
        store = context["task_state_store"]
        counters = _read_counters(context)
        hook = TepuiHook(self.tepui_conn_id)
        with hook.get_conn() as client:
            previous: Any = store.get(STATE_KEY)
            is_retry = previous is not None and not _is_cleared(previous, counters, self.retries or 0)
            if is_retry and previous.get("succeeded"):
                self.log.info("Job %s has already succeeded.", previous["name"])
                return str(previous["name"])

            job = client.job(previous["name"], role=previous["role"]) if previous else None
            try:
                if job is None or not self._take_over(job, is_retry):
                    job = client.job(f"{spec['name']}-{uuid.uuid4().hex[:12]}", role=spec.get("role"))
                record: dict[str, Any] = {"name": job.name, "role": job.role, **counters}
                store.set(STATE_KEY, record)

                if self._find_status(job) is None:
                    self._submit(client, hook, {**spec, "name": job.name})
                    self.log.info("Submitted job %s.", job.name)
                else:
                    self.log.info("Attached to job %s of an earlier try.", job.name)
                status = self._follow(client, job)
            except BaseException as error:
                if job is not None:
                    self._abandon(context, job, error)
                raise

            if not status.succeeded:
                raise AirflowException(f"job {job.name} did not succeed: {describe_end(status)}")

            # The record comes first, or a try after the deletion would run the job again.
            store.set(STATE_KEY, {**record, "succeeded": True})
            if not self.keep_job:
                self._stop(job, purge=True)
            return job.name

    def on_kill(self) -> None:
        # This runs in a signal handler, which may have interrupted a request. `execute` does the rest.
        self._is_killed = True

    def _build_spec(self, context: Context) -> dict[str, Any]:
        if not isinstance(self.job, Mapping):
            raise AirflowFailException("job must be a dict with the keys of a job file; `tomllib.load` reads one")
        if isinstance(self.files, str):
            raise AirflowFailException("files must be a list of paths")
        if self.job.get("kind", "batch") != "batch" or "schedule" in self.job:
            raise AirflowFailException("job must be a batch job without a schedule")

        ti = context["ti"]
        spec = {"kind": "batch", "expire_after": "24h", **self.job}
        prefix = spec.pop("generate_name", None) or spec.get("name") or f"{ti.dag_id}-{ti.task_id}"
        labels = {f"airflow.{key}": str(getattr(ti, key)) for key in ("dag_id", "task_id", "run_id", "map_index")}
        return {**spec, "name": to_name(prefix, 50), "labels": {**labels, **spec.get("labels", {})}}

    def _take_over(self, job: Job, is_retry: bool) -> bool:
        """Returns whether this try continues with the recorded job. Otherwise that job has ended when this returns."""
        status = self._find_status(job)
        if is_retry and (status is None or status.state not in ("failed", "stopping", "stopped")):
            return True

        if status is not None and not status.done:
            self.log.info("Waiting for job %s of an earlier try to stop.", job.name)
            self._outlast_outage(job.stop)
            while not self._outlast_outage(lambda: wait_until_stopped(job, 1)):
                pass
        return False

    def _find_status(self, job: Job) -> JobStatus | None:
        try:
            return self._outlast_outage(job.status)
        except NotFound:
            return None

    def _submit(self, client: Client, hook: TepuiHook, spec: dict[str, Any]) -> None:
        files = [self._resolve(path) for path in self.files]
        try:
            self._outlast_outage(lambda: client.run(spec, files=files, if_exists="attach"))
        except Invalid as error:
            raise AirflowFailException(f"the job is invalid: {error}") from None

    def _resolve(self, path: str) -> str:
        return os.path.join(self.dag.folder, path)

    def _follow(self, client: Client, job: Job) -> JobStatus:
        logs = LogFollower(client, job, lambda line: self.log.info("%s", line))
        reported_reason = None
        while True:
            status = self._outlast_outage(job.status)
            reason = status.raw["waiting_reason"]
            if reason and reason != reported_reason:
                self.log.info("Job %s waits: %s", job.name, reason)
            reported_reason = reason

            # The status precedes the read, so the logs of a job that is done are complete.
            logs.add(status.raw["tasks"])
            if logs.read(self._check_killed):
                continue
            if status.done:
                logs.flush()
                return status
            self._sleep(self.poll_interval)

    def _abandon(self, context: Context, job: Job, error: BaseException) -> None:
        """Stops the job of a try that ends early, unless a retry will attach to it."""
        ti = context["ti"]
        is_final = isinstance(error, AirflowTaskTimeout | AirflowFailException)
        has_retry = bool(self.retries) and ti.try_number <= (ti.max_tries or 0)
        if has_retry and not is_final and self._is_still_running(context):
            self.log.info("Leaving job %s to the next try.", job.name)
        else:
            self.log.info("Stopping job %s.", job.name)
            self._stop(job, purge=False)

    def _is_still_running(self, context: Context) -> bool:
        """Tells a worker that shuts down from a user who has cleared or marked the task. Both send SIGTERM."""
        ti = context["ti"]
        try:
            states = ti.get_task_states(ti.dag_id, ti.map_index, task_ids=[ti.task_id], run_ids=[ti.run_id])
        except Exception:
            self.log.exception("Cannot read the state of the task.")
            return False
        return "running" in states.get(ti.run_id, {}).values()

    def _stop(self, job: Job, *, purge: bool) -> None:
        try:
            job.stop(purge=purge)
        except NotFound:
            pass
        except TepuiError as error:
            self.log.warning("Cannot stop job %s: %s", job.name, error)

    def _outlast_outage(self, call: Callable[[], T]) -> T:
        while True:
            self._check_killed()
            try:
                return call()
            except OUTAGE as error:
                self.log.warning("Waiting for the cluster: %s", error)
                self._sleep(self.poll_interval)

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._check_killed()
            time.sleep(min(remaining, KILL_CHECK_INTERVAL_S))

    def _check_killed(self) -> None:
        if self._is_killed:
            raise AirflowException("the task has received SIGTERM")


class TepuiSparkOperator(TepuiJobOperator):
    """Runs a Spark application as a batch job. The worker needs the `tepui` executable, Spark and a JDK.

    Args:
        application: A `.py` or `.jar` file, relative to the DAG's directory, or a URI. Templated.
        arguments: The application's arguments. Templated.
        conf: Spark's settings. Templated.
        spark: Further keys of the job file's table `[spark]`, such as `executors`. Templated.
        job: Further keys of the job file, such as `role` or `timeout`. Templated.
        executable: The path of `tepui`.
    """

    template_fields: Sequence[str] = (*TepuiJobOperator.template_fields, "application", "arguments", "conf", "spark")

    def __init__(
        self,
        *,
        application: str,
        arguments: Sequence[str] = (),
        conf: Mapping[str, Any] | None = None,
        spark: Mapping[str, Any] | None = None,
        job: Mapping[str, Any] | None = None,
        executable: str = "tepui",
        **kwargs: Any,
    ) -> None:
        super().__init__(job={} if job is None else job, **kwargs)
        self.application = application
        self.arguments = arguments
        self.conf = conf
        self.spark = spark
        self.executable = executable

    def _build_spec(self, context: Context) -> dict[str, Any]:
        spec = super()._build_spec(context)
        if "spark" in spec or {"application", "arguments", "conf"} & set(self.spark or {}):
            raise AirflowFailException("pass application, arguments, conf and spark as arguments of the operator")
        if isinstance(self.arguments, str):
            raise AirflowFailException("arguments must be a list")

        table: dict[str, Any] = {
            "application": self.application,
            "arguments": [str(argument) for argument in self.arguments],
            "conf": dict(self.conf or {}),
            **(self.spark or {}),
        }
        # The job file is a temporary one, to which no path may be relative.
        paths = {key: self._resolve_spark_paths(table[key]) for key in SPARK_PATH_KEYS if key in table}
        return {**spec, "spark": table | paths}

    def _resolve_spark_paths(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [self._resolve_spark_paths(item) for item in value]
        is_path = isinstance(value, str | os.PathLike) and not re.match(r"[a-z][\w+.-]*:|spark-internal$", str(value))
        return self._resolve(value) if is_path else value

    def _submit(self, client: Client, hook: TepuiHook, spec: dict[str, Any]) -> None:
        with tempfile.TemporaryDirectory() as directory:
            job_file = Path(directory, "job.json")
            job_file.write_text(json.dumps(spec))
            command = [self.executable, "job", "run", str(job_file), "--if-exists=attach", "--timeout=60s"]
            command += [f"--file={self._resolve(path)}" for path in self.files]

            output_file = Path(directory, "output")
            with output_file.open("wb") as output:
                exit_code = self._run(command, hook.get_environment(), output.fileno())
            text = output_file.read_text(errors="replace").strip()

        if exit_code != 0:
            raise AirflowException(f"`tepui job run` exited with {exit_code}: {text}")
        self.log.info("%s", text)

    def _run(self, command: list[str], environment: dict[str, str], output: int) -> int:
        try:
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        except OSError as error:
            raise AirflowException(f"cannot run {self.executable}: {error.strerror}; set `executable`") from None

        try:
            while process.poll() is None:
                self._sleep(KILL_CHECK_INTERVAL_S)
        finally:
            process.kill()
        return process.wait()
