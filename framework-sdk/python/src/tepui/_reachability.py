"""Finds a master that this host reaches. Behind a forwarded port or a load balancer, most addresses are silent."""

import queue
import socket
import threading
import time
from collections.abc import Sequence
from urllib.parse import urlsplit

# How long an address is tried before the next one is tried too.
HEAD_START = 0.1


def find_reachable(addresses: Sequence[str], default_port: int, timeout: float) -> str | None:
    """Returns the first address that accepts a connection. Nothing is sent."""
    results: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def connect(address: str) -> None:
        try:
            url = urlsplit(f"//{address}")
            socket.create_connection((url.hostname, url.port or default_port), timeout).close()
        except (OSError, ValueError):
            results.put(None)
        else:
            results.put(address)

    deadline = time.monotonic() + timeout
    untried = list(addresses)
    failures = 0
    while failures < len(addresses) and (remaining := deadline - time.monotonic()) > 0:
        if untried:
            try:
                threading.Thread(target=connect, args=(untried.pop(0),), name="tepui-connect", daemon=True).start()
            except RuntimeError:
                # An interpreter that is shutting down starts no threads.
                return None

        try:
            found = results.get(timeout=min(HEAD_START, remaining))
        except queue.Empty:
            continue
        if found is not None:
            return found
        failures += 1
    return None
