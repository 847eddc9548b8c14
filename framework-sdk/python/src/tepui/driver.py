"""The inside of a supervised driver: its identity, its lease, its registers and its scheduler.

Fencing protects the registers whatever a replaced generation does. The lease bounds how long it keeps running.
"""

import contextlib
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Self

from . import _config
from ._transport import Effect, Transport
from .errors import ConfigError, Fenced, TepuiError
from .registers import Generation, Registers, call_operator
from .scheduler import Scheduler, framework_info

log = logging.getLogger("tepui")

# `Client.submit_driver` declares this code as transient, so that the exit uses no restart.
LEASE_LOST_EXIT_CODE = 75
MAX_RENEWAL_INTERVAL = 3.0
# How long before its end a lease counts as lost, unless that is more than a third of it.
LEASE_MARGIN = 1.0
FAILURE_REGISTER = "tepui.failure"
FAILURE_REPORT_LENGTH = 1000


def exit_process(error: Fenced) -> None:
    """Ends the process at once, because the code that runs in other threads must not act any more."""
    try:
        os.write(2, f"tepui: exiting: {error}\n".encode())
    finally:
        os._exit(LEASE_LOST_EXIT_CODE)


class Driver:
    """The current generation of the supervised driver that this process is.

    Creating it acquires the lease, which a thread then renews. When the lease is lost, that thread calls `on_lost`,
    which by default ends the process. `timeout` bounds each call of the registers with its retries.
    """

    def __init__(self, *, on_lost: Callable[[Fenced], None] = exit_process, timeout: float = 60.0) -> None:
        self.name = _variable("TEPUI_DRIVER_NAME")
        self.generation = int(_variable("TEPUI_DRIVER_GENERATION"))
        self._generation = Generation(self.generation, _variable("TEPUI_DRIVER_TOKEN"))
        self._transport = Transport(_config.resolve(os.environ, _variable("TEPUI_MASTERS")), timeout)
        self.registers = Registers(self._transport, self.name, self._generation)
        self._lease = _Lease(self._transport, self.name, self._generation, on_lost)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, Fenced):
            self._lease.lose(error)
        elif isinstance(error, Exception):
            self._report_failure(error)
        self.close()

    def close(self) -> None:
        """Stops renewing the lease. The process should then exit."""
        self._lease.stop()

    def scheduler(self, *, manual_acknowledgements: bool = False, info: Mapping[str, Any] | None = None) -> Scheduler:
        """Returns the scheduler of the driver's framework, whose tasks outlive this generation.

        It has the driver's role and user. `info` adds or replaces fields of the Mesos `FrameworkInfo`.
        """
        response = call_operator(self._transport, "GET_DRIVERS", {"name": self.name}, Effect.READ, self._generation)
        spec = response["get_drivers"]["drivers"][0]["spec"]
        fields = {"id": {"value": _variable("TEPUI_FRAMEWORK_ID")}}
        framework = framework_info(self.name, spec.get("role", "*"), spec["command"].get("user", ""), info, **fields)
        return Scheduler(self._transport, framework, self._generation.token, manual_acknowledgements)

    def _report_failure(self, error: Exception) -> None:
        """Says why this generation fails, for `tepui wait` and `tepui status`."""
        report = json.dumps({"message": f"{type(error).__name__}: {error}"[:FAILURE_REPORT_LENGTH]})
        with contextlib.suppress(TepuiError):
            self.registers.cas(FAILURE_REGISTER, self.registers.get(FAILURE_REGISTER).version, report)


class _Lease:
    """Renews a lease in one thread and watches its end in another, which no slow request can delay."""

    def __init__(
        self, transport: Transport, name: str, generation: Generation, on_lost: Callable[[Fenced], None]
    ) -> None:
        self._transport = transport
        self._name = name
        self._generation = generation
        self._on_lost = on_lost
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._interval = MAX_RENEWAL_INTERVAL
        self._lost_at = 0.0

        # A slow response may grant a lease that has already ended.
        deadline = time.monotonic() + transport.timeout
        while time.monotonic() >= self._lost_at:
            if time.monotonic() >= deadline:
                raise Fenced("the masters are too slow to grant the lease")
            try:
                self._renew(deadline - time.monotonic())
            except Fenced as error:
                self.lose(error)
                raise

        for target in (self._keep, self._watch):
            threading.Thread(target=target, name="tepui-lease", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def lose(self, error: Fenced) -> None:
        with self._lock:
            if self._stopped.is_set():
                return
            self._stopped.set()
        self._on_lost(error)

    def _renew(self, timeout: float) -> None:
        sent_at = time.monotonic()
        fields = {"name": self._name, "generation": self._generation.number}
        response = call_operator(self._transport, "RENEW_LEASE", fields, Effect.READ, self._generation, timeout)
        if not response["renew_lease"]["valid"]:
            raise Fenced(f"generation {self._generation.number} of this driver has been replaced")

        # A driver without a lease only learns from renewals that it has been replaced.
        duration = response["renew_lease"].get("lease_ms", 0) / 1000 or float("inf")
        self._interval = min(MAX_RENEWAL_INTERVAL, duration / 5)
        self._lost_at = sent_at + duration - min(LEASE_MARGIN, duration / 3)

    def _keep(self) -> None:
        delay = self._interval
        while not self._stopped.wait(delay):
            try:
                self._renew(self._interval)
                delay = self._interval
            except Fenced as error:
                self.lose(error)
            except TepuiError as error:
                log.warning("failed to renew the driver's lease, retrying: %s", error)
                delay = self._interval / 10

    def _watch(self) -> None:
        while not self._stopped.wait(min(self._lost_at - time.monotonic(), MAX_RENEWAL_INTERVAL)):
            if time.monotonic() >= self._lost_at:
                self.lose(Fenced("the lease was not renewed in time"))


def _variable(name: str) -> str:
    if not (value := os.environ.get(name)):
        raise ConfigError(f"{name} is not set; the cluster must launch this program: see Client.submit_driver")
    return value
