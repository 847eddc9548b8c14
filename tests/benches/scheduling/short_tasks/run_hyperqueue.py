"""Runs equal tasks on a local HyperQueue with one worker. Arguments: TASKS SLOTS COMMAND...

Before and after the measured job, it prints `waiting` and waits for a line on its standard input.
"""

import sys
import time
from pathlib import Path

from hyperqueue import Client, Job
from hyperqueue.cluster import LocalCluster, WorkerConfig

POLL_SECONDS = 0.02


def describe_job(name: str, tasks: int, command: list[str]) -> Job:
    job = Job(default_workdir=Path.cwd())
    for index in range(tasks):
        job.program(command, stdout=f"{name}.{index}.stdout", stderr=f"{name}.{index}.stderr")
    return job


def has_ended(client: Client, job_id: int) -> bool:
    """Asks once. The client's own wait asks every second, which would round the time up."""

    def interrupt_if_running(jobs: dict[int, dict[str, int]]) -> None:
        if not jobs[job_id]["completed"]:
            raise InterruptedError

    try:
        failed = client.connection.wait_for_jobs([job_id], interrupt_if_running)
    except InterruptedError:
        return False
    if failed:
        sys.exit("a task has failed")
    return True


def run(client: Client, job: Job) -> None:
    job_id = client.submit(job).id
    while not has_ended(client, job_id):
        time.sleep(POLL_SECONDS)


def wait_for_benchmark() -> None:
    print("waiting", flush=True)
    input()


def main() -> None:
    tasks, slots, *command = sys.argv[1:]
    measured = describe_job("measured", int(tasks), command)

    with LocalCluster(str(Path.cwd() / "server"), WorkerConfig(cores=int(slots))) as cluster:
        client = cluster.client()
        run(client, describe_job("warm", 1, command))

        wait_for_benchmark()
        run(client, measured)
        wait_for_benchmark()


if __name__ == "__main__":
    main()
