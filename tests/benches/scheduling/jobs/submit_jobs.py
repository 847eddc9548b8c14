"""Runs COUNT jobs of one task from THREADS threads, and prints the elapsed seconds after each tenth."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import tepui

JOB = {
    "generate_name": "bench-",
    "kind": "batch",
    "command": "true",
    "resources": {"cpus": 0.01, "mem": 32},
    "expire_after": "5s",
}


def main(count: int, threads: int) -> None:
    with tepui.Client() as client, ThreadPoolExecutor(threads) as pool:

        def run_job(_number: int) -> str:
            status = client.run(JOB).wait()
            if status.exit_code != 0:
                raise RuntimeError(f"job {status.name} has failed: {status.message}")
            return status.name

        # This starts the job driver.
        run_job(0)

        names: set[str] = set()
        began = time.monotonic()
        for name in pool.map(run_job, range(count)):
            names.add(name)
            if len(names) % (count // 10) == 0:
                print(time.monotonic() - began, flush=True)

        if len(names) != count:
            raise RuntimeError(f"{count} submissions made {len(names)} jobs")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
