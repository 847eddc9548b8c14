"""The rows of a stream, through the client and the commands."""

import json

import pytest
from cluster import until

import tepui


def test_rows_are_shown_while_a_stream_runs_and_after_it_has_stopped(cluster, client):
    stream = client.run_stream(
        {
            "name": "visits",
            "executors": {"count": 1},
            "source": {"kind": "http", "listen": "127.0.0.1:0", "copies": 1, "columns": [{"name": "door"}]},
            "aggregate": {"keys": ["door"], "values": [{"function": "count", "as": "count"}]},
            "sink": {"kind": "register", "key": ["door"]},
        }
    )
    assert stream.rows() == []

    expected = [{"door": "north", "count": 1}, {"door": "north", "count": 2}]
    with stream.sender() as sender:
        for row in expected:
            sender.send([{"door": "north"}])
            until(lambda row=row: stream.rows() == [row])

    tail = until(stream.tail)
    assert [row.values for row in tail] == expected
    assert stream.tail(1) == stream.tail(after=tail[0].batch) == tail[1:]

    token = cluster.cli("token", "create", "--user", "watcher", "--preset", "reader")
    with tepui.Client(cluster.masters, token=token) as reader:
        for read in (reader.stream("visits").tail, reader.stream("visits").rows):
            with pytest.raises(tepui.Forbidden):
                read()

    stream.stop()
    assert stream.wait(60, until="stopped").succeeded
    assert stream.tail() == tail
    assert cluster.cli("stream", "rows", "visits").split() == ["door", "count", "north", "2"]
    lines = cluster.cli("stream", "tail", "visits", "--follow", "-o", "json").splitlines()
    assert [json.loads(line)["values"] for line in lines] == expected
    assert cluster.json("stream", "tail", "visits")["warning"] is None
