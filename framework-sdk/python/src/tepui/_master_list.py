"""The list of a cluster's masters, shared by all clients in this process that have the same configured addresses.

While one of them is open, a daemon thread refreshes it, so that an idle client survives the replacement of all masters.
"""

import os
import threading
import weakref
from collections.abc import Callable, Iterable

REFRESH_INTERVAL = 5.0


class MasterList:
    """The masters that were last reported, and the clients that need them."""

    def __init__(self) -> None:
        self.learned: tuple[str, ...] = ()
        self._clients: weakref.WeakSet[object] = weakref.WeakSet()
        self._lock = threading.RLock()
        self._stop: threading.Event | None = None

    def attach(self, client: object, refresh: Callable[[], None]) -> None:
        """Keeps the list current until `client` is detached or collected. `refresh` must not refer to it."""
        with self._lock:
            self._clients.add(client)
            if self._stop is None:
                self._stop = threading.Event()
                arguments = (self._stop, refresh)
                threading.Thread(target=self._run, args=arguments, name="tepui-masters", daemon=True).start()

    def detach(self, client: object) -> None:
        """Ends the thread if this was the last client."""
        with self._lock:
            self._clients.discard(client)
        self._stop_if_unused()

    def _reset(self) -> None:
        self._lock = threading.RLock()
        self._stop = None

    def _stop_if_unused(self) -> None:
        with self._lock:
            if not self._clients and self._stop is not None:
                self._stop.set()
                self._stop = None

    def _run(self, stop: threading.Event, refresh: Callable[[], None]) -> None:
        while not stop.wait(REFRESH_INTERVAL):
            self._stop_if_unused()
            if not stop.is_set():
                refresh()


_lists: weakref.WeakValueDictionary[frozenset[str], MasterList] = weakref.WeakValueDictionary()


def shared_list(configured: Iterable[str]) -> MasterList:
    """Returns this process's list for these addresses, in any order."""
    return _lists.setdefault(frozenset(configured), MasterList())


def _forget_threads() -> None:
    for master_list in _lists.values():
        master_list._reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_threads)
