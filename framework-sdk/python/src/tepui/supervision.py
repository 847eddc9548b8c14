"""The outside of a supervised driver: submitting a Python program as one, and watching it."""

import importlib.resources
import io
import shlex
import time
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib.resources.abc import Traversable
from typing import Any

from ._artifacts import Artifact
from ._resource import deadline_after
from ._transport import Effect, Request, Transport
from .driver import LEASE_LOST_EXIT_CODE
from .errors import NotFound, WaitTimeout
from .registers import Registers, call_operator

# This package, and all that the synchronous part of httpx imports. They are pure Python.
PACKAGES = ("tepui", "httpx", "httpcore", "h11", "idna", "certifi")
PACKAGES_FILE = "tepui-packages.zip"
POLL_INTERVAL = 0.25
LOG_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class DriverStatus:
    """A supervised driver at one time. `state` is a word such as `running`, and `raw` is the whole description."""

    name: str
    state: str
    generation: int
    done: bool
    succeeded: bool
    message: str
    raw: dict[str, Any] = field(repr=False)


class SupervisedDriver:
    """A handle of a supervised driver, from `Client.submit_driver` or `Client.driver`. It can read `registers`."""

    def __init__(self, transport: Transport, name: str) -> None:
        self.name = name
        self.registers = Registers(transport, name)
        self._transport = transport

    def __repr__(self) -> str:
        return f"SupervisedDriver(name={self.name!r})"

    def status(self) -> DriverStatus:
        """Returns the current status."""
        response = call_operator(self._transport, "GET_DRIVERS", {"name": self.name}, Effect.READ)
        if not (drivers := response.get("get_drivers", {}).get("drivers")):
            raise NotFound(f"there is no driver {self.name!r}", 404, "not_found")

        driver = drivers[0]
        state = driver["state"].removeprefix("DRIVER_").lower()
        return DriverStatus(
            name=self.name,
            state=state,
            generation=driver.get("generation", 0),
            done=state in ("finished", "failed", "killed"),
            succeeded=state == "finished",
            message=driver.get("message", ""),
            raw=driver,
        )

    def wait(self, timeout: float | None = None) -> DriverStatus:
        """Waits until the driver has ended for good. Raises `WaitTimeout` after `timeout` seconds."""
        deadline = deadline_after(timeout)
        while not (status := self.status()).done:
            if time.monotonic() >= deadline:
                raise WaitTimeout(f"driver {self.name!r} is still {status.state} after {timeout} s")
            time.sleep(POLL_INTERVAL)
        return status

    def logs(self, *, stderr: bool = False) -> str:
        """Returns what the latest generation has written so far."""
        attempts = self.status().raw.get("attempts")
        if not attempts:
            return ""

        ids = {key: attempts[-1][key]["value"] for key in ("agent_id", "task_id")}
        params = {**ids, "framework_id": "tepui-drivers", "path": "stderr" if stderr else "stdout"}
        content = bytearray()
        offset = 0
        while True:
            part = {**params, "offset": offset, "length": LOG_CHUNK_BYTES}
            response = self._transport.call(Request("GET", "/tepui/v1/sandbox", Effect.READ, part))
            content += response.content
            offset = int(response.headers["Tepui-File-Offset"]) + len(response.content)
            if not response.content or offset >= int(response.headers["Tepui-File-Size"]):
                return content.decode(errors="replace")

    def restart(self) -> None:
        """Replaces the current generation. The registers and the tasks stay."""
        call_operator(self._transport, "RESTART_DRIVER", {"name": self.name}, Effect.ONCE)

    def kill(self) -> None:
        """Ends the driver for good, with its tasks."""
        call_operator(self._transport, "KILL_DRIVER", {"name": self.name}, Effect.IDEMPOTENT)


def bundle_packages() -> bytes:
    """Returns an importable zip file of `PACKAGES`. It has no times, so the masters store each version once."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for package in PACKAGES:
            for name, file in _package_files(importlib.resources.files(package), package):
                archive.writestr(zipfile.ZipInfo(name), file.read_bytes(), zipfile.ZIP_DEFLATED)
    return content.getvalue()


def _package_files(directory: Traversable, prefix: str) -> Iterator[tuple[str, Traversable]]:
    for entry in sorted(directory.iterdir(), key=lambda entry: entry.name):
        if entry.is_dir():
            yield from _package_files(entry, f"{prefix}/{entry.name}")
        elif entry.name.endswith((".py", ".pem")):
            yield f"{prefix}/{entry.name}", entry


def python_command(
    python: str, artifacts: list[Artifact], args: Iterable[str], env: Mapping[str, str]
) -> dict[str, Any]:
    """Returns the `CommandInfo` that runs the first artifact with the packages of `PACKAGES_FILE`."""
    search_path = f'"$MESOS_SANDBOX/{PACKAGES_FILE}${{PYTHONPATH:+:$PYTHONPATH}}"'
    program = f'"$MESOS_SANDBOX"/{shlex.quote(artifacts[0].name)}'
    return {
        "value": f"export PYTHONPATH={search_path}; exec {shlex.quote(python)} -u {program} {shlex.join(args)}".strip(),
        "uris": [{"value": artifact.uri, **artifact.to_fetch()} for artifact in artifacts],
        "environment": {"variables": [{"name": name, "value": value} for name, value in env.items()]},
    }


def driver_spec(
    name: str, role: str, command: dict[str, Any], resources: Mapping[str, float], lease: float, spec: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns a `DriverSpec`, to which `spec` adds fields."""
    transient_exit = {"key": "tepui.transient-exit-code", "value": str(LEASE_LOST_EXIT_CODE)}
    return {
        "name": name,
        "role": role,
        "resources": [
            {"name": kind, "type": "SCALAR", "scalar": {"value": value}} for kind, value in resources.items()
        ],
        "lease_ms": round(lease * 1000),
        **spec,
        "command": {**command, **spec.get("command", {})},
        "labels": [transient_exit, *spec.get("labels", ())],
    }
