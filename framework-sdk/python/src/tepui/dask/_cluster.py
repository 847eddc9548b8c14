"""The cluster class: turns its arguments into a scheduler and a template for the workers' jobs."""

import json
import math
import shlex
import sys
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import dask.config
from dask.utils import parse_bytes
from distributed import Adaptive, Scheduler, Security, SpecCluster
from distributed.deploy.cluster import Cluster
from distributed.utils import get_ip

from .. import Client
from .._integration import TemporarySecret, to_name, validate
from ..errors import ConfigError
from ._worker_job import PROGRAM_FILE, WorkerJob, WorkerTemplate, call_in_thread

RESERVED_JOB_KEYS = ("name", "generate_name", "kind", "command", "args", "spark", "count", "retries", "schedule")
RESERVED_WORKER_OPTIONS = ("name", "nthreads", "memory_limit", "security", "scheduler_ip", "tls")
TLS_FILES = ("tls_ca_file", "tls_worker_cert", "tls_worker_key")
MIN_MEMORY_BYTES = 128 << 20


class _Adaptive(Adaptive):
    async def scale_down(self, workers: Any) -> None:
        # A WorkerJob retires its own worker. It would replace one that the scheduler had retired before.
        cluster: Any = self.cluster
        await cluster.scale_down(workers)


class TepuiCluster(SpecCluster):
    """A Dask cluster whose workers are batch jobs. `scale` and `adapt` set their number.

    Args:
        n_workers: The initial number of workers.
        threads: Threads of each worker, and the CPUs that it requests.
        memory: Memory of each worker, in bytes or as text such as "4GiB".
        job: Further keys of each worker's job file, such as `role`, `image`, `env` or `constraints`.
        python: The interpreter on the agents. By default this one's path, or `python3` in an image.
        security: A `Security`, True for temporary keys, or False for plain TCP. By default, True on a secure cluster.
        host: The address at which the agents reach this process. By default the one that leads to the masters.
        client: The connection to Tepui. By default `tepui.Client()`.
        worker_options: Further arguments of `distributed.Worker`, which must be JSON values.
        scheduler_options: Further arguments of `distributed.Scheduler`.
        name: The start of the jobs' names.
        options: Further arguments of `SpecCluster`, such as `asynchronous`.
    """

    def __init__(
        self,
        n_workers: int = 0,
        *,
        threads: int = 1,
        memory: int | str = "1GiB",
        job: Mapping[str, Any] | None = None,
        python: str | None = None,
        security: Security | bool | None = None,
        host: str | None = None,
        client: Client | None = None,
        worker_options: Mapping[str, Any] | None = None,
        scheduler_options: Mapping[str, Any] | None = None,
        name: str = "dask",
        **options: Any,
    ) -> None:
        self._owns_client = client is None
        self._secret: TemporarySecret | None = None
        client = client or Client()
        name = f"{to_name(name, 40)}-{uuid.uuid4().hex[:8]}"
        memory_bytes = parse_bytes(memory)
        if threads < 1:
            raise ConfigError("threads must be at least 1")
        if memory_bytes < MIN_MEMORY_BYTES:
            raise ConfigError(f'memory is {memory_bytes} bytes, and a worker needs 128 MiB; write it as in "4GiB"')

        tls = _select_security(security, client)
        _refuse_keys("worker_options", worker_options or {}, RESERVED_WORKER_OPTIONS)
        worker = {"nthreads": threads, "memory_limit": memory_bytes}
        self._template = WorkerTemplate(
            client,
            _build_job(name, threads, memory_bytes, python, job or {}),
            {"death_timeout": 60, "dashboard_address": "127.0.0.1:0", "tls": None, **(worker_options or {}), **worker},
        )
        self._template.job["role"] = validate(client, self._template.render({}))

        scheduler = {
            "host": host or get_ip(urlsplit(f"//{client.masters[0]}").hostname),
            "port": 0,
            "protocol": "tls" if tls else "tcp",
            "security": tls or Security(require_encryption=False),
            "dashboard": True,
            "dashboard_address": "127.0.0.1:0",
            **(scheduler_options or {}),
        }
        new_worker = {"cls": WorkerJob, "options": {"template": self._template, **worker}}
        try:
            if tls:
                self._pass_keys(tls)
            super().__init__(
                workers=dict.fromkeys(range(n_workers), new_worker),
                scheduler={"cls": Scheduler, "options": scheduler},
                worker=new_worker,
                security=scheduler["security"],
                name=name,
                **options,
            )
        except BaseException:
            self._release()
            raise

    def adapt(self, Adaptive: type[Adaptive] = _Adaptive, *arguments: Any, **options: Any) -> Adaptive:
        """Scales with the load. It takes the arguments of `SpecCluster.adapt`, such as `minimum` and `maximum`."""
        return super().adapt(Adaptive, *arguments, **options)

    def _pass_keys(self, security: Security) -> None:
        """Gives the workers their part of the TLS settings, and never puts a key into a job."""
        # Dask takes text with a line break as the content of a file, and other text as its path.
        files = {key: str(value) for key in TLS_FILES if (value := getattr(security, key))}
        if not {"tls_ca_file", "tls_worker_cert"} <= files.keys():
            raise ConfigError("security needs tls_ca_file and tls_worker_cert; pass security=False for plain TCP")

        settings = {key: getattr(security, key) for key in ("tls_ciphers", "tls_min_version", "tls_max_version")}
        job = self._template.job
        if self._template.client.is_secure:
            contents = {key: value if "\n" in value else Path(value).read_text() for key, value in files.items()}
            self._secret = TemporarySecret(self._template.client, job["role"], json.dumps(contents).encode())
            job["secrets"] = [*job.get("secrets", ()), f"{self._secret.name},file=dask-tls.json"]
        elif any("\n" in value for value in files.values()):
            raise ConfigError(
                "keys in memory reach the workers as a secret, which needs a secure cluster; "
                "pass a Security with files that the agents have at the same paths"
            )
        else:
            settings |= {key: str(Path(value).absolute()) for key, value in files.items()}
        self._template.options["tls"] = settings

    async def _start(self) -> None:
        await super()._start()
        self._template.scheduler = self.scheduler

    def _update_worker_status(self, op: str, msg: Any) -> None:
        # SpecCluster would close a WorkerJob that is waiting for its replacement.
        Cluster._update_worker_status(self, op, msg)

    async def _close(self) -> None:
        # No worker remains to which another could move its results.
        self._template.scheduler = None
        try:
            await super()._close()
        finally:
            await call_in_thread(self._release)

    def _release(self) -> None:
        secret = self._secret
        self._secret = None
        if secret is not None:
            secret.close()
        if self._owns_client:
            self._template.client.close()


def _select_security(security: Security | bool | None, client: Client) -> Security | None:
    if security is None:
        if dask.config.get("distributed.comm.tls.ca-file"):
            return Security(require_encryption=True)
        security = client.is_secure or bool(dask.config.get("distributed.comm.require-encryption"))

    if isinstance(security, bool):
        return Security.temporary() if security else None
    return security


def _refuse_keys(argument: str, given: Mapping[str, Any], reserved: tuple[str, ...]) -> None:
    for key in reserved:
        if key in given:
            raise ConfigError(f"{argument} cannot have the key {key!r}, which TepuiCluster sets from its arguments")


def _build_job(
    name: str, threads: int, memory_bytes: int, python: str | None, extra: Mapping[str, Any]
) -> dict[str, Any]:
    _refuse_keys("job", extra, RESERVED_JOB_KEYS)
    _refuse_keys("job['resources']", extra.get("resources", {}), ("mem",))

    # A nanny would set these. Shuffles need the same hashes in all workers.
    variables = {
        "PYTHONHASHSEED": 6640,
        **dask.config.get("distributed.nanny.pre-spawn-environ"),
        **dask.config.get("distributed.nanny.environ"),
    }
    env = {key: str(value) for key, value in variables.items() if value is not None}
    python = python or ("python3" if "image" in extra else sys.executable)
    return {
        "expire_after": "1h",
        "kill_grace_period": "30s",
        **extra,
        "name": name,
        "kind": "batch",
        "command": f'exec {shlex.quote(python)} -u "$MESOS_SANDBOX/{PROGRAM_FILE}"',
        "env": {**env, **extra.get("env", {})},
        "resources": {"cpus": threads, "mem": math.ceil(memory_bytes / 2**20), **extra.get("resources", {})},
    }
