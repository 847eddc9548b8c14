"""HTTP connections, some of which notice a host that has lost power and so sends no reset.

The kernel of a living host acknowledges data and keepalive probes, however slow its server is.
"""

import socket
import ssl

import httpx

# The request extension that says that a lost connection costs only a repetition.
REPEATABLE = "tepui_repeatable"
SILENCE_SECONDS = 3
# TCP_USER_TIMEOUT also ends a connection whose living peer reads nothing, so a body must fit into the receive window.
MAX_WATCHED_BYTES = 32 << 10


def new_http_client(context: ssl.SSLContext) -> httpx.Client:
    """Returns a client that ignores the environment and follows no redirect."""
    return httpx.Client(transport=_Pools(context), trust_env=False, follow_redirects=False)


class _Pools(httpx.BaseTransport):
    """Sends small, repeatable requests over connections that end when their host is silent."""

    def __init__(self, context: ssl.SSLContext) -> None:
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=64)
        self._patient = httpx.HTTPTransport(context, trust_env=False, limits=limits)
        self._watched = httpx.HTTPTransport(context, trust_env=False, limits=limits, socket_options=_watch_options())

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        size = int(request.headers.get("Content-Length", 0))
        is_small = size <= MAX_WATCHED_BYTES and "Transfer-Encoding" not in request.headers
        pool = self._watched if is_small and request.extensions.get(REPEATABLE) else self._patient
        return pool.handle_request(request)

    def close(self) -> None:
        self._patient.close()
        self._watched.close()


def _watch_options() -> list[tuple[int, int, int]]:
    """Returns those socket options that this system has."""
    values = {
        "TCP_KEEPIDLE": 1,
        "TCP_KEEPINTVL": 1,
        "TCP_KEEPCNT": SILENCE_SECONDS,
        "TCP_USER_TIMEOUT": SILENCE_SECONDS * 1000,
    }
    tcp = [
        (socket.IPPROTO_TCP, getattr(socket, name), value) for name, value in values.items() if hasattr(socket, name)
    ]
    return [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *tcp]
