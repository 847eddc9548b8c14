"""A client that reaches only one master."""

import socket

import pytest
from servers import serve

import tepui
from tepui._reachability import find_reachable

OK = (200, {})


@pytest.fixture
def silent():
    """An address that neither accepts nor refuses a connection, because its backlog is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_a_silent_address_does_not_hold_up_the_next(silent):
    with serve(OK) as server:
        assert find_reachable([silent, silent, server.address], 80, 60) == server.address
    assert find_reachable([silent], 80, 0.05) is None


def test_a_silent_leader_is_reached_through_the_standby_until_that_fails(no_settings, silent):
    redirect = (307, b"", {"Location": f"//{silent}/state"})
    dead_end = (502, b"", {"Tepui-Error-Class": "NOT_SENT"})
    with serve(redirect, OK, OK, dead_end, OK) as standby, tepui.Client([silent, standby.address]) as client:
        client.request("GET", "/state")
        client.request("POST", "/teardown")

    tunnel = f"/tepui/v1/tunnel/master/{silent}"
    expected = ["/state", f"{tunnel}/health", f"{tunnel}/state", f"{tunnel}/teardown", "/teardown"]
    assert [request.path for request in standby.received if not request.path.endswith("/masters")] == expected
