"""Arguments, messages and silent hosts, with scripted servers."""

import ctypes
import json
import socket
import struct
import sys
import uuid

import httpx
import pytest
from servers import serve

import tepui
from tepui._transport import Effect, Request, Transport

CHANGE = (201, {"name": "a", "role": "*", "run": 1, "version": 1, "attached": False, "warnings": []})
SO_ATTACH_FILTER = 26

pytestmark = pytest.mark.usefixtures("no_settings")
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_USER_TIMEOUT and socket filters")


def silence(connection):
    """Makes the kernel drop all that arrives for a socket, with the BPF program `ret 0`."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


def test_the_last_response_is_reported_instead_of_a_shortened_attempt(monkeypatch):
    responses = [httpx.Response(503, text="the agent is down")]

    def send(*_):
        if responses:
            return responses.pop()
        monkeypatch.setattr("tepui._transport.Backoff.next", lambda *_: 10)
        raise httpx.ReadTimeout("timed out")

    monkeypatch.setattr(Transport, "send", send)
    with pytest.raises(tepui.Unavailable, match="responded with 503: the agent is down$"):
        tepui.Client("127.0.0.1:1", timeout=9).job("a").logs()


def test_an_address_without_a_port_is_explained(monkeypatch):
    def send(*_):
        raise httpx.ConnectError("refused")

    monkeypatch.setattr(Transport, "send", send)
    for address in ("m1", "[::1]"):
        with pytest.raises(tepui.Unavailable, match="means port 80; .*:5050"):
            tepui.Client(address, timeout=0.001).jobs()
    with pytest.raises(tepui.Unavailable, match="refused$"):
        tepui.Client("[::1]:1", timeout=0.001).jobs()


@on_linux
def test_a_silent_host_is_left_before_the_attempt_times_out(monkeypatch):
    monkeypatch.setattr("tepui._connections.SILENCE_SECONDS", 1)
    monkeypatch.setattr("tepui.sender.FIRST_ATTEMPT_TIMEOUT", 60)
    with serve((200, {"records": 1})) as server, tepui.Sender("a", [server.url], timeout=30) as sender:
        transport = tepui.Client(server.address, timeout=30)._transport
        request = Request("POST", "/a", Effect.IDEMPOTENT, attempt_timeout=60)
        for call in (lambda: transport.call(request), lambda: sender.send("a")):
            call()
            silent = server.received[-1].connection
            silence(silent)
            call()
            assert server.received[-1].connection is not silent


@on_linux
def test_only_small_repeatable_requests_give_up_on_silence():
    def limit(**options):
        stream = client.request("POST", "/a", **options).extensions["network_stream"]
        return stream.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

    with serve((200, b"")) as server, tepui.Client(server.address) as client:
        assert limit(idempotent=True) == 3000
        assert limit(idempotent=True, json="a" * 40_000) == 0
        assert limit(idempotent=False) == 0


def test_a_repeated_submission_has_the_same_bytes_in_any_key_order():
    key = uuid.uuid4()
    with serve(CHANGE) as server, tepui.Client(server.address) as client:
        client.run({"name": "a", "env": {"B": "1", 2: "2"}, "args": ["z", "a"]}, idempotency_key=key)
        client.run({"args": ["z", "a"], "env": {"2": "2", "B": "1"}, "name": "a"}, idempotency_key=str(key))

    first, second = server.received
    assert first.body == second.body
    assert json.loads(first.body)["args"] == ["z", "a"]
    assert first.headers["Idempotency-Key"] == second.headers["Idempotency-Key"] == str(key)


def test_arguments_of_the_wrong_type_are_explained():
    with serve(CHANGE) as server, tepui.Client(server.address) as client:
        with pytest.raises(tepui.Invalid, match="a string or a UUID, not int"):
            client.run({"name": "a"}, idempotency_key=1)
        for handle in (client.job("a"), client.stream("a"), client.driver("a")):
            with pytest.raises(tepui.Invalid, match="number of seconds"):
                handle.wait("30s")
        with pytest.raises(tepui.ConfigError, match="number of seconds"):
            tepui.Client(server.address, timeout="30s")
        with pytest.raises(tepui.ConfigError, match="number of seconds"):
            tepui.Sender("a", [server.url], timeout="30s")
        assert server.received == []


def test_a_stream_has_the_warnings_of_its_submission():
    with serve((201, {"name": "a", "generation": 1, "warnings": ["no token"]})) as server:
        client = tepui.Client(server.address)
        assert client.run_stream({"name": "a"}).warnings == ["no token"]
        assert client.stream("a").warnings == []
