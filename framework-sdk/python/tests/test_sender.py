"""The exactly-once sender."""

import csv
import datetime
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cluster import until
from servers import DROP, serve

import tepui

STORED = (200, {"records": 1})

PRODUCER = """
import pathlib, sys, time, tepui

with tepui.Client().stream("exact").sender(token="open sesame", ca_cert="cert.pem", state="state") as sender:
    first = sender.position or 0
    while not pathlib.Path("stop").exists():
        sender.send(({"number": number} for number in range(first, first + 10)), position=first + 10)
        first += 10
        time.sleep(0.005)
"""


def numbered(server):
    return [(request.headers["Tepui-Number"], request.body) for request in server.received]


def test_each_record_arrives_once_through_kills_of_the_sender_a_receiver_and_the_leader(cluster, client, tmp_path):
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=a"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(["openssl", *request.split(), *extensions], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "token").write_text("open sesame\n")

    source = {"kind": "http", "listen": "127.0.0.1:0", "wal": tmp_path / "wal/{agent}", "numbered": True}
    source |= {"tls_cert_file": tmp_path / "cert.pem", "tls_key_file": tmp_path / "key.pem"}
    source |= {"token_file": tmp_path / "token", "columns": [{"name": "number", "type": "int"}]}
    sink = {"kind": "files", "path": tmp_path / "out"}
    stream = client.run_stream({"name": "exact", "source": source, "sink": sink, "executors": {"count": 2}})

    def start():
        environment = os.environ | {"PYTHONPATH": str(Path(tepui.__file__).parents[1])}
        return subprocess.Popen([sys.executable, "-c", PRODUCER], cwd=tmp_path, env=environment)

    def position():
        state = tmp_path / "state"
        return (json.loads(state.read_text())["position"] or 0) if state.exists() else 0

    def advance():
        goal = position() + 30
        until(lambda: position() >= goal or producer.poll() is not None, "more records")
        assert producer.poll() is None

    producer = start()
    try:
        for _ in range(2):
            advance()
            producer.kill()
            producer.wait()
            producer = start()

        advance()
        tasks = client.request("GET", "/tepui/v1/streams/exact/tasks").json()["items"]
        # The sender uses the receiver of one of these executors.
        executors = [task["task_id"] for task in tasks if task["kind"] == "executor" and task["active"]]
        assert len(executors) == 2
        for task_id in executors:
            assert cluster.kill_processes(f"MESOS_TASK_ID={task_id}")
        advance()
        with cluster.leader_killed():
            advance()

        (tmp_path / "stop").touch()
        assert producer.wait(60) == 0
    finally:
        producer.kill()

    with pytest.raises(tepui.ConfigError, match="no trusted receiver"):
        stream.sender(token="open sesame").send({"number": -1})
    with pytest.raises(tepui.Unauthorized):
        stream.sender(ca_cert=tmp_path / "cert.pem").send({"number": -1})
    with stream.sender(token="open sesame", ca_cert=tmp_path / "cert.pem") as sender:
        with pytest.raises(tepui.Invalid):
            sender.send([{"number": -1}, {"number": "many"}])
        sender.send({"number": position()})

    until(lambda: stream.status().records > position(), "the last record")
    stream.stop()
    assert stream.wait(60, until="stopped").succeeded
    rows = [
        row
        for file in (tmp_path / "out").glob("batch=*/*.csv")
        for row in csv.DictReader(file.read_text().splitlines())
    ]
    assert sorted(int(row["number"]) for row in rows) == list(range(position() + 1))


def test_a_request_is_repeated_unchanged_until_a_receiver_acknowledges_it():
    with serve(DROP, (429, b""), STORED) as first, serve((421, b""), (200, b"<html>")) as second:
        with tepui.Sender("events", [first.url, f"{second.url}/records"], token="t") as sender:
            sender.send({"at": datetime.date(2026, 3, 1), "text": "é\n"})
            sender.send(["a,b\r\n", "c,d"])

        body = '{"at":"2026-03-01","text":"é\\n"}\n'.encode()
        assert numbered(first) == [("1", body)] * 3 + [("2", b"a,b\nc,d\n")]
        assert numbered(second) == [("1", body)] * 2
        assert first.received[0].headers["Tepui-Job"] == "events"


def test_pending_records_block_new_ones_and_outlast_the_process(tmp_path, patient_attempts):
    state = tmp_path / "state"
    with serve(DROP) as server:
        with tepui.Sender("events", server.url, state=state, timeout=0.1) as sender:
            with pytest.raises(tepui.ConfigError, match="another sender"):
                tepui.Sender("events", server.url, state=state)
            with pytest.raises(tepui.OutcomeUnknown):
                sender.send("first", position={"line": 1})
            with pytest.raises(tepui.TepuiError, match="flush"):
                sender.send("first")
            assert sender.position is None

        server.responses = [(401, b""), STORED]
        with pytest.raises(tepui.Unauthorized):
            tepui.Sender("events", server.url, state=state)
        with tepui.Sender("events", server.url, state=state) as sender:
            assert sender.position == {"line": 1}
            sender.send("second")

        assert set(numbered(server)) == {("1", b"first\n"), ("2", b"second\n")}
        assert len({request.headers["Tepui-Sender"] for request in server.received}) == 1
        with pytest.raises(tepui.ConfigError, match="belongs to the stream 'events'"):
            tepui.Sender("other", server.url, state=state)

    for text in ("", "[]", '{"stream": "events"}'):
        state.write_text(text)
        with pytest.raises(tepui.ConfigError, match="not the state"):
            tepui.Sender("events", server.url, state=state)


def test_a_number_is_reused_only_if_it_was_certainly_not_stored(monkeypatch):
    with serve(STORED, (400, b"bad"), DROP, (400, b"bad"), STORED) as server, tepui.Sender("a", server.url) as sender:
        sender.send("good", position=1)
        for _ in range(2):
            with pytest.raises(tepui.Invalid):
                sender.send("bad", position=2)
        assert sender.position == 1
        sender.send("good")

        later = time.time() + 7200
        monkeypatch.setattr("tepui.sender.time.time", lambda: later)
        sender.send("after a long pause")

        names = [request.headers["Tepui-Sender"] for request in server.received]
        assert [names.index(name) for name in names] == [0, 0, 0, 0, 4, 5]
        assert [number for number, _ in numbered(server)] == ["1", "2", "2", "2", "1", "1"]


def test_many_records_are_split_and_a_malformed_one_sends_nothing():
    half = "é" * 250_000
    with serve(STORED, (400, b"bad")) as server, tepui.Sender("a", server.url) as sender:
        for record in ("a\nb", " ", b"bytes", {"set": {1}}, "\ud800", half * 3):
            with pytest.raises(tepui.Invalid, match=r"records\[1\]"):
                sender.send(["good", record])
        with pytest.raises(tepui.Invalid, match="position"):
            sender.send([half] * 3, position=3)
        assert server.received == []

        with pytest.raises(tepui.Invalid) as raised:
            sender.send([half] * 5)
        assert raised.value.stored == 2
        assert len(server.received) == 2


def test_a_refusal_during_a_flush_counts_the_records_that_the_send_has_stored(patient_attempts):
    with serve(STORED, DROP) as server, tepui.Sender("a", server.url, timeout=0.1) as sender:
        with pytest.raises(tepui.OutcomeUnknown):
            sender.send(["é" * 250_000] * 5)

        server.responses = [STORED, (400, b"bad")]
        with pytest.raises(tepui.Invalid) as flushed:
            sender.flush()
        with pytest.raises(tepui.Invalid) as sent:
            sender.send("bad")
        assert (flushed.value.stored, sent.value.stored) == (4, 0)


def test_a_forked_process_cannot_use_its_parents_sender(monkeypatch):
    with serve(STORED) as server, tepui.Sender("a", server.url) as sender:
        child = os.getpid() + 1
        monkeypatch.setattr("tepui.sender.os.getpid", lambda: child)
        with pytest.raises(tepui.TepuiError, match="forked"):
            sender.send("a")
        assert server.received == []
