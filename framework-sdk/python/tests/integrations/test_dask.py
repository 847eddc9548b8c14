"""TepuiCluster with the real Dask."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import processes_with, until
from distributed import Client, Security
from support import capture, example, temporary_secrets, visible_text

import tepui
from tepui import _integration
from tepui.dask import TepuiCluster

SMALL = {"memory": "512MiB", "job": {"resources": {"cpus": 0.5}}}


def worker_pids(dask):
    return dask.run(os.getpid)


def test_the_example_of_the_guide_runs(cluster, client):
    result = capture([sys.executable, "-c", example("dask.md")])

    assert result.stdout == "328350\n", result.stderr
    until(lambda: not client.jobs(prefix="dask-"), "the deletion of the jobs")


def test_workers_use_tls_keep_their_results_and_are_replaced(cluster, client):
    with TepuiCluster(2, name="keep", **SMALL) as workers, Client(workers) as dask:
        dask.wait_for_workers(2, timeout=120)
        assert all(address.startswith("tls://") for address in worker_pids(dask))

        key_line = workers.security.tls_worker_key.splitlines()[5].encode()
        assert len(temporary_secrets(cluster)) == 1
        assert {job.raw["role"] for job in client.jobs(prefix="keep-")} == {"*"}
        assert key_line not in visible_text(cluster)
        assert not any(key_line in Path(f"/proc/{pid}/environ").read_bytes() for pid in worker_pids(dask).values())

        # Scattered data cannot be computed again, so only a graceful retirement keeps it.
        numbers = dask.scatter(list(range(20)), hash=False)
        assert all(dask.has_what().values())
        drained = min(worker_pids(dask).values())
        os.kill(drained, signal.SIGTERM)
        until(lambda: len(workers.scheduler.workers) == 1, "the exit of the worker")
        dask.wait_for_workers(2, timeout=120)
        assert dask.gather(numbers) == list(range(20))

        more = [dask.scatter(address, workers=[address], hash=False) for address in worker_pids(dask)]
        addresses = dask.gather(more)
        with cluster.leader_killed():
            workers.scale(1)
            until(lambda: len(workers.workers) == 1, "the retirement")
        assert dask.gather([numbers, more]) == [list(range(20)), addresses]

        [crashed] = worker_pids(dask).values()
        os.kill(crashed, signal.SIGKILL)
        assert dask.submit(os.getpid).result(timeout=120) != crashed

    assert temporary_secrets(cluster) == []
    until(lambda: all(job.done for job in client.jobs(prefix="keep-")), "the end of the jobs")


def test_a_killed_client_leaves_no_worker_and_its_secret_is_collected(cluster, client, monkeypatch):
    program = """if True:
        import sys
        from tepui.dask import TepuiCluster
        cluster = TepuiCluster(1, name="orphan", job={"expire_after": "1s", "env": {"ORPHAN": sys.argv[1]}})
        cluster.wait_for_workers(1, timeout=120)
        print("ready", flush=True)
        input()
    """
    command = [sys.executable, "-c", program, str(os.getpid())]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        assert processes_with(f"ORPHAN={os.getpid()}")
        process.kill()

    until(lambda: not client.jobs(prefix="orphan-"), "the expiry of the job", 240)
    assert not processes_with(f"ORPHAN={os.getpid()}")

    [abandoned] = temporary_secrets(cluster)
    _integration.TemporarySecret(client, "*", b"value").close()
    assert temporary_secrets(cluster) == [abandoned]
    monkeypatch.setattr(_integration, "SECRET_LIFETIME_MS", 0)
    _integration.TemporarySecret(client, "*", b"value").close()
    assert temporary_secrets(cluster) == []


def test_a_program_that_forgets_to_close_cleans_up_at_exit(cluster, client):
    program = """if True:
        from cluster import until
        from tepui.dask import TepuiCluster
        cluster = TepuiCluster(1, name="forgotten", job={"constraints": ["hostname == nowhere"]})
        until(lambda: cluster.workers and cluster.workers[0].job)
    """
    result = capture([sys.executable, "-c", program], cwd=Path(__file__).parents[1])

    assert result.returncode == 0 and "Traceback" not in result.stderr, result.stderr
    until(lambda: not client.jobs(prefix="forgotten-"), "the deletion of the job")
    assert temporary_secrets(cluster) == []


def test_a_worker_that_cannot_start_reports_why(cluster, caplog):
    with TepuiCluster(1, name="broken", python="/no such/python", security=False, **SMALL):
        until(lambda: caplog.text.count("ended before its worker connected") >= 2, "a second attempt")

    assert "/no such/python: not found" in caplog.text


def test_mistakes_are_refused_before_anything_starts(cluster):
    with pytest.raises(tepui.Invalid, match="constrains"):
        TepuiCluster(job={"constrains": []})
    with pytest.raises(tepui.ConfigError, match="'command'"):
        TepuiCluster(job={"command": "true"})
    with pytest.raises(tepui.ConfigError, match="4GiB"):
        TepuiCluster(memory=4096)
    with pytest.raises(tepui.ConfigError, match="tls_ca_file"):
        TepuiCluster(security=Security())
    assert temporary_secrets(cluster) == []


def test_a_computation_adapts_and_survives_the_loss_of_a_host(tmp_path):
    namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [*namespaces, sys.executable, Path(__file__).with_name("dask_on_hosts.py"), tmp_path]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    result = capture(command, env=environment)

    assert result.returncode == 0, result.stderr
    seen = json.loads(result.stdout)
    assert seen["total"] == sum(n * n for n in range(40))
    assert len(set(seen["hosts_before"])) == len(set(seen["hosts_after"])) == 2
    assert seen["lost_host"] in seen["hosts_before"] and seen["lost_host"] not in seen["hosts_after"]
    assert seen["lost_results"] > 0
