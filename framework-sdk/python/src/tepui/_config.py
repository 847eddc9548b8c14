"""Client configuration: which masters, CA and token apply, with the precedence of the `tepui` command."""

import logging
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from .errors import ConfigError

log = logging.getLogger("tepui")

StrPath = str | os.PathLike[str]

DEFAULT_MASTER = "127.0.0.1:5050"
DRIVER_TOKEN = "Tepui-Driver-Token"
REGISTER_TOKEN = "Tepui-Register-Token"
NO_CONTEXT = "none"
MAX_FILE_BYTES = 1 << 20
ADDRESS = re.compile(r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::(\d{1,5}))?", re.ASCII)
TOKEN = re.compile(r"tepui1\.[0-9a-fA-F]{64}\.[0-9a-fA-F]{12}\.[0-9a-fA-F]{64}")


@dataclass(frozen=True)
class Config:
    """How a client connects. A token always comes with TLS."""

    masters: tuple[str, ...] = ()
    ca_cert: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    basic: tuple[str, str] | None = field(default=None, repr=False)
    # The header and value of the token that the cluster gave to this driver or task.
    workload_token: tuple[str, str] | None = field(default=None, repr=False)
    # What switched TLS on, for messages.
    origin: str | None = None

    @property
    def is_tls(self) -> bool:
        return self.ca_cert is not None or self.token is not None


def resolve(
    environment: Mapping[str, str],
    masters: str | Iterable[str] | None = None,
    context: str | None = None,
    client_file: StrPath | None = None,
    token: str | None = None,
    ca_cert: StrPath | None = None,
) -> Config:
    """Selects the configuration. The arguments take the place of the command's flags."""
    variables = {name: value for name, value in environment.items() if value}
    names_context = client_file is not None or context not in (None, NO_CONTEXT)
    has_credentials = token is not None or ca_cert is not None
    if names_context and has_credentials:
        raise ConfigError("pass either context and client_file, or token and ca_cert")

    if token is not None:
        variables["TEPUI_TOKEN"] = token
    if ca_cert is not None:
        variables["TEPUI_CA_CERT"] = read_pem(ca_cert)
    if masters is None and not names_context:
        masters = variables.get("TEPUI_MASTERS")

    listed = masters if masters is None or isinstance(masters, str) else ",".join(masters)
    addresses = None if listed is None else parse_masters(listed)
    found = _find_context(variables, addresses, context, client_file)
    if found and (names_context or not (has_credentials or "TEPUI_TOKEN" in variables)):
        config = found
    else:
        config = _from_variables(variables)

    if listed and "https://" in listed and not config.is_tls:
        raise ConfigError("no context lists this https address; see `tepui context add --help`")
    if config.token is None and "TEPUI_PRINCIPAL" in variables:
        config = replace(config, basic=(variables["TEPUI_PRINCIPAL"], variables.get("TEPUI_SECRET", "")))
    return replace(config, masters=addresses or (found.masters if found else (DEFAULT_MASTER,)))


def is_address(text: str) -> bool:
    """Returns whether the text is `HOST` or `HOST:PORT`."""
    match = ADDRESS.fullmatch(text)
    return match is not None and int(match[1] or 0) < 1 << 16


def has_port(address: str) -> bool:
    """Returns whether an address ends with a port."""
    return ":" in address.rpartition("]")[2]


def parse_masters(listed: str) -> tuple[str, ...]:
    """Splits a comma-separated list of addresses, which may be URLs."""
    if "zk://" in listed.lower():
        raise ConfigError("the masters cannot be a ZooKeeper URL; list them as HOST:PORT,HOST:PORT")

    items = [item.strip() for item in listed.split(",") if item.strip()]
    addresses = [re.sub("^(https?:)?//", "", item).rstrip("/") for item in items]
    for position, address in enumerate(addresses, 1):
        # The item is not quoted, because a URL may hold a password.
        if not is_address(address):
            raise ConfigError(f"entry {position} of the masters is not of the form HOST:PORT")

    if not addresses:
        raise ConfigError("the list of masters is empty; expected HOST:PORT,HOST:PORT")
    return tuple(dict.fromkeys(addresses))


def read_pem(source: StrPath) -> str:
    """Returns PEM text, which is given directly or as the path of a file."""
    return source if isinstance(source, str) and "-----BEGIN" in source else read_text(Path(source))


def read_text(path: Path) -> str:
    """Reads up to 1 MiB of UTF-8, without a byte order mark."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None

    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{path} is larger than 1 MiB")
    try:
        if b"\0" not in content:
            return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        pass
    raise ConfigError(f"{path} is not UTF-8 text; save it as UTF-8")


def _parse_token(text: str, origin: str) -> str:
    token = text.replace("\ufeff", "").strip()
    if not TOKEN.fullmatch(token):
        raise ConfigError(f"{origin}: expected the whole output of `tepui token create`, tepui1.PIN.ID.SECRET")
    return token


def _from_variables(variables: Mapping[str, str]) -> Config:
    config = Config()
    if "TEPUI_CA_CERT" in variables:
        if "-----BEGIN" not in variables["TEPUI_CA_CERT"]:
            raise ConfigError("TEPUI_CA_CERT must hold PEM text, not a path")

        names = {DRIVER_TOKEN: "TEPUI_DRIVER_TOKEN", REGISTER_TOKEN: "TEPUI_REGISTER_TOKEN"}
        tokens = ((header, variables[name]) for header, name in names.items() if name in variables)
        config = Config(ca_cert=variables["TEPUI_CA_CERT"], workload_token=next(tokens, None), origin="TEPUI_CA_CERT")

    if "TEPUI_TOKEN" in variables:
        token = _parse_token(variables["TEPUI_TOKEN"], "invalid token")
        config = replace(config, token=token, origin=config.origin or "TEPUI_TOKEN")
    return config


def _default_path(variables: Mapping[str, str]) -> Path | None:
    # A task inherits the agent's home directory, and must not act as the operator who owns it.
    if "TEPUI_CONTAINER_ID" in variables or "MESOS_SANDBOX" in variables:
        return None

    directory = Path(variables.get("XDG_CONFIG_HOME", ""))
    if directory.is_absolute():
        return directory / "tepui/client.toml"
    return Path(variables["HOME"], ".config/tepui/client.toml") if "HOME" in variables else None


def _find_context(
    variables: Mapping[str, str], masters: tuple[str, ...] | None, name: str | None, client_file: StrPath | None
) -> Config | None:
    name = name or variables.get("TEPUI_CONTEXT")
    client_file = client_file or variables.get("TEPUI_CLIENT_FILE")
    path = Path(client_file) if client_file else _default_path(variables)
    is_explicit = bool(name or client_file)
    is_configured = "TEPUI_CA_CERT" in variables or (masters is not None and "TEPUI_TOKEN" in variables)
    has_default = not is_configured and path is not None and os.path.exists(path)
    if name == NO_CONTEXT or not (is_explicit or has_default):
        return None
    if path is None:
        raise ConfigError("there is no default client file in a task or without HOME; set TEPUI_CLIENT_FILE")

    try:
        current, contexts = _read_client_file(path)
    except ConfigError as error:
        if is_explicit or masters is None:
            raise
        log.warning("ignoring the default client file: %s", error)
        return None

    if name is None and masters is not None:
        name = _find_by_address(contexts, current, masters)
    if name is None and (is_explicit or masters is None):
        name = current
    if name is None and not is_explicit:
        return None
    if name is None or name not in contexts:
        problem = "no current context" if name is None else f"no context {name!r}"
        raise ConfigError(f"{path} has {problem}; its contexts are {sorted(contexts)}")

    context = contexts[name]
    origin = f"context {name!r} of {path}"
    addresses = parse_masters(",".join(context["masters"]))
    return Config(addresses, context["ca_cert"], _parse_token(context["token"], origin), origin=origin)


def _find_by_address(contexts: Mapping[str, Any], current: str | None, masters: tuple[str, ...]) -> str | None:
    """Returns the context that lists one of the masters. Among several, only the current one is a safe choice."""
    names = [
        name
        for name, context in contexts.items()
        if any(listed.strip().split("//")[-1].rstrip("/") in masters for listed in context["masters"])
    ]
    if current in names:
        return current
    if len(names) > 1:
        raise ConfigError(f"the contexts {names} all list these masters; choose one with context= or TEPUI_CONTEXT")
    return names[0] if names else None


def _read_client_file(path: Path) -> tuple[str | None, dict[str, Any]]:
    text = read_text(path)
    invalid = f"invalid client file {path}"
    if TOKEN.fullmatch(text.strip()):
        raise ConfigError(f"{invalid}: it holds only a token; pass it to `tepui context add --token-file`")
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{invalid}: {error}") from None

    for key, value in table.items():
        if type(value) is not {"current": str, "contexts": dict}.get(key):
            raise ConfigError(f'{invalid}: expected current = "NAME" or [contexts.NAME] at {key!r}')

    contexts = table.get("contexts", {})
    for name, context in contexts.items():
        match context:
            case {"masters": [*masters], "ca_cert": str(), "token": str(), **rest} if (
                masters and not rest and all(isinstance(master, str) for master in masters)
            ):
                continue
        expected = 'exactly the keys masters (a list of "HOST:PORT"), ca_cert and token (strings)'
        raise ConfigError(f"{invalid}: context {name!r} must have {expected}")
    return table.get("current"), contexts
