"""The operators under a real Airflow: its API server, and its scheduler with the LocalExecutor."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest
from cluster import clean_environment, executable, free_port, kill_all, processes_with, until
from support import example

TIMEOUT_S = 240


class Airflow:
    def __init__(self, home, url, options):
        self.home = home
        self.options = options
        self.http = httpx.Client(base_url=f"{url}/api/v2", trust_env=False, timeout=60)

    def call(self, method, path, body=None):
        response = self.http.request(method, path, json=body)
        assert response.is_success, response.text
        return response.json()

    def is_up(self):
        with contextlib.suppress(httpx.TransportError):
            return self.http.get("/monitor/health").is_success

    def trigger(self, dag):
        self.call("PATCH", f"/dags/{dag}", {"is_paused": False})
        self.call("POST", f"/dags/{dag}/dagRuns", {"dag_run_id": "run-1", "logical_date": None})

    def task(self, dag, task, index=-1):
        tasks = self.call("GET", f"/dags/{dag}/dagRuns/run-1/taskInstances?task_id={task}")["task_instances"]
        return next(instance for instance in tasks if instance["map_index"] == index)

    def result(self, dag, task, index=-1):
        """Waits for the end of a task, and returns its state and its number of tries."""
        ended = until(lambda: self._ended(dag, task, index), f"the end of {dag}.{task}", TIMEOUT_S)
        return ended["state"], ended["try_number"]

    def _ended(self, dag, task, index):
        # Each request costs the API server more CPU time than a task does.
        time.sleep(1)
        instance = self.task(dag, task, index)
        return instance["state"] in ("success", "failed") and instance

    def log(self, dag, task, attempt, index=-1):
        directory = self.home / f"logs/dag_id={dag}/run_id=run-1/task_id={task}"
        path = directory / (f"map_index={index}" if index >= 0 else "") / f"attempt={attempt}.log"
        return path.read_text() if path.exists() else ""

    def await_log(self, text, *task):
        until(lambda: text in self.log(*task), f"{text!r} in the log of {task}", TIMEOUT_S)

    def clear(self, dag, **more):
        body = {"dry_run": False, "dag_run_id": "run-1", "only_failed": False, **more}
        self.call("POST", f"/dags/{dag}/clearTaskInstances", body)

    def starts(self, key):
        path = self.home / f"{key}.starts"
        return path.read_text().split() if path.exists() else []

    def await_starts(self, key, count):
        return until(lambda: len(self.starts(key)) >= count and self.starts(key), f"start {count} of {key}", TIMEOUT_S)

    def open_gate(self, key):
        (self.home / f"{key}.gate").touch()


@pytest.fixture(scope="module")
def airflow(cluster, tmp_path_factory):
    home = tmp_path_factory.mktemp("airflow")
    shutil.copytree(Path(__file__).with_name("dags"), home / "dags")
    (home / "dags/.airflowignore").write_text("application.py\nextract.py\nreport.py\n")
    (home / "dags/guide.py").write_text(example("airflow.md"))
    (home / "bin").mkdir()
    (home / "bin/tepui").symlink_to(executable())

    port = free_port()
    url = f"http://127.0.0.1:{port}"
    # The workers have no variables of Tepui, so only the connection leads to the cluster.
    connection = {"conn_type": "tepui", "host": ",".join(cluster.masters), "password": cluster.context["token"]}
    environment = clean_environment() | {
        "AIRFLOW_HOME": str(home),
        "AIRFLOW_CONN_TEPUI_DEFAULT": json.dumps(connection),
        "AIRFLOW__API__BASE_URL": url,
        "AIRFLOW__CORE__LOAD_EXAMPLES": "False",
        "AIRFLOW__CORE__PARALLELISM": "4",
        "AIRFLOW__CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": "True",
        "PATH": f"{home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "SCENARIO_DIRECTORY": str(home),
        "TEPUI_CACHE_DIR": str(home / "cache"),
    }

    servers = []
    with open(home / "servers.log", "w") as log:
        options = {"env": environment, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        try:
            subprocess.run(["airflow", "db", "migrate"], check=True, **options)
            subprocess.run(["airflow", "dags", "reserialize"], check=True, **options)
            for command in (f"api-server --host 127.0.0.1 --port {port}", "scheduler --skip-serve-logs"):
                servers.append(subprocess.Popen(["airflow", *command.split()], start_new_session=True, **options))

            airflow = Airflow(home, url, options)
            until(airflow.is_up, "the API server", TIMEOUT_S)
            token = airflow.http.get(f"{url}/auth/token").json()["access_token"]
            airflow.http.headers["Authorization"] = f"Bearer {token}"
            yield airflow
        finally:
            for server in servers:
                os.killpg(server.pid, signal.SIGKILL)
                server.wait()
            # A task's process has a group of its own.
            kill_all(processes_with(f"AIRFLOW_HOME={home}"))


def test_the_guide_parses_and_the_connection_type_is_known(airflow):
    assert airflow.call("GET", "/importErrors")["import_errors"] == []
    assert [task["task_id"] for task in airflow.call("GET", "/dags/sales/tasks")["tasks"]] == ["extract", "report"]
    providers = airflow.call("GET", "/providers")["providers"]
    assert "tepui" in [provider["package_name"] for provider in providers]


def test_a_task_ends_like_its_job(airflow, client):
    airflow.trigger("results")

    assert airflow.result("results", "good") == ("success", 1)
    assert "[0 stdout] day=run-1" in airflow.log("results", "good", 1)
    assert "[0 stderr] no line break" in airflow.log("results", "good", 1)
    until(lambda: not client.jobs(prefix="results-good-"), "the deletion of the job")

    assert airflow.result("results", "bad") == ("failed", 2)
    assert len(set(airflow.starts("bad"))) == 2
    assert "status 3" in airflow.log("results", "bad", 2)

    assert airflow.result("results", "invalid") == ("failed", 1)
    assert "comand" in airflow.log("results", "invalid", 1)

    assert airflow.result("results", "slow") == ("failed", 1)
    [job] = client.jobs(prefix="results-slow-")
    until(lambda: client.job(job.name).status().state == "stopped", "the end of the job")


def test_mapped_tasks_attach_again_after_their_processes_are_killed(airflow, cluster):
    airflow.trigger("killed")
    signals = {"sigkill": signal.SIGKILL, "sigterm": signal.SIGTERM}
    for index, (key, number) in enumerate(signals.items()):
        airflow.await_log("[0 stdout] started", "killed", "mapped", 1, index)
        os.kill(airflow.task("killed", "mapped", index)["pid"], number)
        airflow.await_log(f"Attached to job {airflow.starts(key)[0]}", "killed", "mapped", 2, index)

    with cluster.leader_killed():
        for index, key in enumerate(signals):
            airflow.open_gate(key)
            assert airflow.result("killed", "mapped", index) == ("success", 2)
            assert len(airflow.starts(key)) == 1
            assert "[0 stdout] started" in airflow.log("killed", "mapped", 2, index)


def test_clearing_runs_a_new_job_and_marking_stops_it(airflow, client):
    airflow.trigger("cleared")
    airflow.await_starts("cleared", 1)

    airflow.clear("cleared")
    first, second = airflow.await_starts("cleared", 2)
    assert first != second and client.job(first).status().state == "stopped"
    airflow.open_gate("cleared")
    assert airflow.result("cleared", "work") == ("success", 2)

    (airflow.home / "cleared.gate").unlink()
    airflow.clear("cleared")
    third = airflow.await_starts("cleared", 3)[2]
    airflow.call("PATCH", "/dags/cleared/dagRuns/run-1/taskInstances/work", {"new_state": "failed"})
    until(lambda: client.job(third).status().state == "stopped", "the end of the job")


def test_clearing_runs_a_new_job_although_fewer_retries_keep_max_tries(airflow):
    airflow.trigger("edited")
    assert airflow.result("edited", "work") == ("success", 1)

    airflow.open_gate("edited")
    subprocess.run(["airflow", "dags", "reserialize"], check=True, **airflow.options)
    airflow.clear("edited", run_on_latest_version=True)
    assert airflow.result("edited", "work") == ("success", 2)
    assert airflow.task("edited", "work")["max_tries"] == 2
    assert len(set(airflow.starts("edited"))) == 2


def test_a_task_ends_like_its_spark_application_and_attaches_again(airflow):
    assert "SPARK_HOME" in os.environ, "set SPARK_HOME, as .ci/integrations does"
    airflow.trigger("spark")

    assert airflow.result("spark", "bad") == ("failed", 1)
    assert "[0 stdout] ValueError: bad input" in airflow.log("spark", "bad", 1)

    [name] = airflow.await_starts("spark", 1)
    os.kill(airflow.task("spark", "good")["pid"], signal.SIGKILL)
    airflow.await_log(f"Attached to job {name}", "spark", "good", 2)
    airflow.open_gate("spark")
    assert airflow.result("spark", "good") == ("success", 2)
    assert "[0 stdout] sum 4950" in airflow.log("spark", "good", 2)
    assert airflow.starts("spark") == [name]
