"""The list of masters that the clients of a process share."""

import contextlib
import threading

from servers import serve

from tepui import _config, _master_list, _transport
from tepui._transport import Transport


def test_an_idle_client_learns_new_masters_and_shares_them_until_it_is_closed(monkeypatch):
    refreshed = threading.Event()
    threads = set()
    refresh = _transport._refresh_masters

    with serve((200, {})) as old, serve((200, {})) as new:
        config = _config.resolve({}, old.address)

        def observe(config):
            threads.add(threading.current_thread())
            old.masters = [new.address]
            refresh(config)
            refreshed.set()

        monkeypatch.setattr(_master_list, "REFRESH_INTERVAL", 0.01)
        monkeypatch.setattr(_transport, "_refresh_masters", observe)
        with contextlib.closing(Transport(config, 30)) as idle:
            idle.locate_leader(old.address)
            assert refreshed.wait(60)
            assert idle.masters() == Transport(config, 30).masters() == [old.address, new.address]

        (thread,) = threads
        thread.join(60)
        assert not thread.is_alive()
