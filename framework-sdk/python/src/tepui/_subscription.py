"""One subscription of a scheduler: its event stream, and the watch for a leader that is silent or replaced."""

import contextlib
import queue
import socket
import threading
import time
from typing import Any

import httpx

from ._transport import DESTINATION, Transport, read_records

MAX_QUEUED_EVENTS = 1024
MISSED_HEARTBEATS = 3
# The time for the first event, after which the master has named its heartbeat interval.
GREETING_TIMEOUT = 10.0
DEFAULT_HEARTBEAT_INTERVAL = 15.0
LEADER_CHECK_INTERVAL = 2.0
LAST_EVENTS_TIMEOUT = 1.0


class Subscription:
    """Reads the response to `SUBSCRIBE` in a thread, so that the scheduler can wait for an event with a timeout."""

    def __init__(self, transport: Transport, response: httpx.Response) -> None:
        self.address: str = response.request.extensions[DESTINATION]
        self.stream_id = response.headers.get("Mesos-Stream-Id", "")
        # Why the subscription has ended, once it has.
        self.end_reason: str | None = None

        self._transport = transport
        self._response = response
        self._socket = response.extensions["network_stream"].get_extra_info("socket")
        self._events: queue.Queue[dict[str, Any] | None] = queue.Queue(MAX_QUEUED_EVENTS)
        self._ended = threading.Event()
        self._lock = threading.Lock()
        self._max_silence = GREETING_TIMEOUT
        self._heard_at = time.monotonic()

        # The request's timeout is for the head of the response. `_watch` bounds the silence between events.
        response.request.extensions["timeout"]["read"] = None
        for target in (self._read, self._watch):
            threading.Thread(target=target, name="tepui-subscription", daemon=True).start()

    def next_event(self, timeout: float) -> dict[str, Any] | None:
        """Returns the next event, or `None` after the timeout or the end."""
        try:
            return self._events.get(timeout=0 if self.end_reason else max(timeout, 0))
        except queue.Empty:
            return None

    def has_ended(self) -> bool:
        """Returns whether the subscription has ended, and all its events were taken."""
        return self.end_reason is not None and self._events.empty()

    def end(self, reason: str) -> None:
        """Closes the stream. Only the first reason counts."""
        with self._lock:
            if self.end_reason is not None:
                return
            self.end_reason = reason
            self._ended.set()
            with contextlib.suppress(OSError):
                # This wakes the reader. The method of a TLS socket would take its state away from that thread.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
            with contextlib.suppress(queue.Full):
                self._events.put_nowait(None)

    def await_end(self) -> None:
        """Gives the last events of a stream that the master has ended time to arrive."""
        self._ended.wait(LAST_EVENTS_TIMEOUT)

    def _read(self) -> None:
        reason = f"{self.address} closed the event stream"
        try:
            for event in read_records(self._response.iter_bytes()):
                if event.get("type") == "SUBSCRIBED":
                    interval = event["subscribed"].get("heartbeat_interval_seconds") or DEFAULT_HEARTBEAT_INTERVAL
                    self._max_silence = MISSED_HEARTBEATS * interval
                self._put(event)
        except (httpx.RequestError, ValueError) as error:
            reason = f"the event stream of {self.address} failed: {error}"
        finally:
            self.end(reason)
            self._response.close()

    def _put(self, event: dict[str, Any]) -> None:
        while not self._ended.is_set():
            # A scheduler that is slow to take its events does not make the master silent.
            self._heard_at = time.monotonic()
            try:
                if event.get("type") != "HEARTBEAT":
                    self._events.put(event, timeout=1)
                return
            except queue.Full:
                continue

    def _watch(self) -> None:
        """A frozen or partitioned leader neither closes its streams nor sends anything, so another master is asked."""
        turn = 0
        epoch = self._transport.ask_for_leader(self.address).get("epoch")
        while not self._ended.wait(LEADER_CHECK_INTERVAL):
            silence = time.monotonic() - self._heard_at
            others = [master for master in self._transport.masters() if master != self.address]
            if silence > self._max_silence:
                self._transport.avoid(self.address)
                self.end(f"no heartbeat from {self.address} for {silence:.0f} s")
            elif others and silence > LEADER_CHECK_INTERVAL:
                turn += 1
                named = self._transport.locate_leader(others[turn % len(others)])
                report = self._transport.ask_for_leader(named) if named in others else {}
                # The epoch tells a successor from another address of the same master.
                if report.get("serving") and report.get("epoch", 0) > (epoch or 0):
                    self._transport.avoid(self.address)
                    self.end(f"{report.get('leader')} has replaced the leader {self.address}")
