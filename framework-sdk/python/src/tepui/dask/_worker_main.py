"""The program of a worker's job. It travels with the job, so an agent needs Dask but not this package.

It has no nanny: the container limits its memory, and the cluster replaces it. It exits when its connection to the
scheduler breaks, so it does not outlive the client.
"""

import asyncio
import json
import os
import signal
from pathlib import Path

from distributed import Security, Worker


async def run() -> None:
    sandbox = Path(os.environ["MESOS_SANDBOX"])
    options = json.loads((sandbox / "dask-worker.json").read_bytes())
    tls = options.pop("tls")
    if tls is not None:
        if (sandbox / "dask-tls.json").exists():
            tls |= json.loads((sandbox / "dask-tls.json").read_bytes())
        options["security"] = Security(require_encryption=True, **tls)
    options.setdefault("local_directory", str(sandbox))
    if ports := os.environ.get("TEPUI_INTERNAL_PORTS"):
        options.setdefault("port", ports.replace("-", ":"))

    worker = await Worker(**options)
    retirements = []

    def retire() -> None:
        # A drain or a preemption leaves the grace period for moving results to other workers.
        retirements.append(asyncio.create_task(worker.close_gracefully(restart=False, reason="tepui-sigterm")))

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, retire)
    await worker.finished()

    # An ordinary exit would wait for the threads of tasks whose results have no recipient.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(run())
