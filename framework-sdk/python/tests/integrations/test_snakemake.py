"""The executor plugin with the real Snakemake."""

import os
import signal
import subprocess
import sys

import pytest
import snakemake.common.tests
from cluster import processes_with, until
from support import capture, example, temporary_secrets, visible_text

from snakemake_executor_plugin_tepui import ExecutorSettings

COMMAND = [sys.executable, "-m", "snakemake", "--executor=tepui", "--jobs=4", "--seconds-between-status-checks=1"]


@pytest.mark.usefixtures("cluster")
class TestConformance(snakemake.common.tests.TestWorkflowsLocalStorageBase):
    __test__ = True

    def get_executor(self):
        return "tepui"

    def get_executor_settings(self):
        return ExecutorSettings()


def run(directory, snakefile, *flags):
    (directory / "Snakefile").write_text(snakefile)
    return capture([*COMMAND, *flags], cwd=directory)


def test_the_example_of_the_guide_runs_without_the_first_leader(cluster, client, tmp_path):
    with cluster.leader_killed():
        result = run(tmp_path, example("snakemake.md"))

    assert result.returncode == 0, result.stderr
    assert [(tmp_path / f"{n}.txt").read_text() for n in (2, 3)] == ["4\n", "9\n"]
    until(lambda: not [job for job in client.jobs(prefix="snakemake-") if "square" in job.name], "the deletion")


def test_a_failed_job_shows_its_log_and_expires(cluster, client, tmp_path):
    snakefile = """
rule broken:
    output: "never"
    shell: "echo out-$((6 * 7)); echo err-$((6 * 7)) >&2; exit 3"
"""
    result = run(tmp_path, snakefile, "--show-failed-logs", "--tepui-expire-after=20s")

    assert result.returncode == 1
    assert "out-42" in result.stderr and "err-42" in result.stderr, result.stderr
    assert "index 0: command exited with status 1" in result.stderr
    [log] = (tmp_path / ".snakemake/tepui_logs").iterdir()
    until(lambda: not client.jobs(prefix=log.stem), "the expiry", 240)


def test_a_job_gets_its_resources_and_variables_and_ctrl_c_stops_it(cluster, client, tmp_path):
    directory = tmp_path / "with space"
    directory.mkdir()
    (directory / "Snakefile").write_text("""
envvars: "PLAIN"
rule Long_Rule:
    output: "never"
    threads: 2
    resources: mem="100MiB", runtime=7
    shell: 'printf %s "$PLAIN|$STORED|{threads}" > seen.tmp; mv seen.tmp seen; sleep 600'
""")
    value = 'it\'s "$(touch injected)" `x`\n\\ é unguessable-1729'
    (tmp_path / "secret").write_text("stored")
    cluster.cli("secret", "set", "stored", "--from-file", tmp_path / "secret")

    command = [*COMMAND, "--tepui-secrets", "stored", "--tepui-constraints", f"hostname == {cluster.agents[1]}"]
    with subprocess.Popen(command, cwd=directory, env=os.environ | {"PLAIN": value}) as process:
        try:
            until(lambda: (directory / "seen").exists() or process.poll() is not None, "the rule", 120)
            assert (directory / "seen").read_text() == f"{value}|stored|2"
            assert b"unguessable-1729" not in visible_text(cluster)
            assert len(temporary_secrets(cluster)) == 1

            [job] = client.jobs(prefix="snakemake-", state="running")
            [task] = client.job(job.name).status().raw["tasks"]
            assert task["host"] == cluster.agents[1]
            tasks = client.request("GET", "/master/tasks", params={"task_id": task["task_id"]}).json()["tasks"]
            assert tasks[0]["resources"]["cpus"] == 2 and tasks[0]["resources"]["mem"] in (356, 357)
            assert {"key": "tepui.time_limit_ms", "value": "420000"} in tasks[0]["labels"]
        finally:
            process.send_signal(signal.SIGINT)

    assert client.job(job.name).status().state == "stopped"
    assert not processes_with(f"TEPUI_JOB_NAME={job.name}")
    assert temporary_secrets(cluster) == []
    assert not (directory / "injected").exists()


def test_a_wrong_flag_is_refused_before_any_job(cluster, tmp_path):
    result = run(tmp_path, example("snakemake.md"), "--tepui-expire-after=soon")

    assert result.returncode == 1
    assert "expire_after" in result.stderr and "Traceback" not in result.stderr, result.stderr
