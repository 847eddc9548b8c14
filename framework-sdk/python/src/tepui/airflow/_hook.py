"""The connection type `tepui`, as settings of the Python client and of the `tepui` command."""

import os
from functools import cached_property
from typing import Any

from airflow.sdk import BaseHook

from .. import Client
from .._config import read_pem
from ..errors import ConfigError

# The variable of the `tepui` command for each argument of `Client`.
VARIABLES = {
    "masters": "TEPUI_MASTERS",
    "token": "TEPUI_TOKEN",
    "ca_cert": "TEPUI_CA_CERT",
    "client_file": "TEPUI_CLIENT_FILE",
    "context": "TEPUI_CONTEXT",
}
EXTRA_KEYS = ("ca_cert", "client_file", "context")


class TepuiHook(BaseHook):
    """Reads a connection whose host lists the masters and whose password is a token.

    With `tepui_conn_id=None`, the worker's variables and client file apply.
    """

    conn_name_attr = "tepui_conn_id"
    default_conn_name = "tepui_default"
    conn_type = "tepui"
    hook_name = "Tepui"

    def __init__(self, tepui_conn_id: str | None = default_conn_name) -> None:
        super().__init__()
        self.tepui_conn_id = tepui_conn_id

    @classmethod
    def get_ui_field_behaviour(cls) -> dict[str, Any]:
        return {
            "hidden_fields": ["schema", "login"],
            "relabeling": {"host": "Masters", "password": "Token"},
            "placeholders": {"host": "m1:5050,m2:5050,m3:5050"},
        }

    def get_conn(self) -> Client:
        """Returns a new client, which the caller closes."""
        return Client(**self._settings)

    def get_environment(self) -> dict[str, str]:
        """Returns the environment in which the `tepui` command uses this connection."""
        settings = dict(self._settings)
        environment = dict(os.environ)
        # As arguments of the client, these take precedence over the variables that the command would prefer.
        if "client_file" in settings or "context" in settings:
            for key in ("masters", "token", "ca_cert"):
                environment.pop(VARIABLES[key], None)
        if "ca_cert" in settings:
            settings["ca_cert"] = read_pem(settings["ca_cert"])
        return environment | {VARIABLES[key]: value for key, value in settings.items()}

    @cached_property
    def _settings(self) -> dict[str, Any]:
        if self.tepui_conn_id is None:
            return {}

        connection = self.get_connection(self.tepui_conn_id)
        extra = connection.extra_dejson
        for key, value in extra.items():
            if key not in EXTRA_KEYS or not isinstance(value, str):
                expected = ", ".join(EXTRA_KEYS)
                raise ConfigError(f"connection {self.tepui_conn_id}: the extra {key!r} is not text for {expected}")

        masters = [master.strip() for master in (connection.host or "").split(",") if master.strip()]
        if connection.port:
            masters = [m if m.rpartition(":")[2].isdigit() else f"{m}:{connection.port}" for m in masters]
        settings = {"masters": ",".join(masters), "token": connection.password, **extra}
        return {key: value for key, value in settings.items() if value}
