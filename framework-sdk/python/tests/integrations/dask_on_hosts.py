"""A Dask computation on three hosts, one of which loses power. Prints what it saw as JSON.

It runs as PID 1 of its own network and PID namespaces, whose only network is a bridge, so its end ends everything.
Each host has such namespaces too, and shares the file system.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import dask
from cluster import clean_environment, executable, until
from distributed import Client, Event, Security, wait

import tepui
from tepui.dask import TepuiCluster

MASTER_IP = "192.0.2.100"
directory = Path(sys.argv[1])


def shell(command):
    subprocess.run(["sh", "-ec", command], check=True, stdout=sys.stderr)


def start(name, command, **options):
    with open(directory / f"{name}.log", "w") as log:
        return subprocess.Popen(command, env=clean_environment(), stdout=log, stderr=log, **options)


class Host:
    def __init__(self, number):
        self.ip = f"192.0.2.{number}"
        self.port = f"port{number}"
        boot = f'read _; ip link set lo up; ip address add {self.ip}/24 dev eth0; ip link set eth0 up; "$@"'
        agent = [executable(), "agent", "--ip", self.ip, "--hostname", self.ip, "--masters", f"{MASTER_IP}:5050"]
        # One worker and the job driver fit.
        agent += ["--resources", "cpus:1.5;mem:2048;disk:1024", "--isolation", "posix/cpu,posix/mem"]
        agent += ["--work-dir", directory / self.ip]
        namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self.process = start(self.ip, [*namespaces, "sh", "-ec", boot, "sh", *agent], stdin=subprocess.PIPE)

        pid = self.process.pid
        until(lambda: os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net"), "the namespace")
        shell(f"ip link add {self.port} up master switch type veth peer name eth0 netns {pid}")
        self.process.stdin.write(b"\n")
        self.process.stdin.close()

    def power_off(self):
        """Pulls the cable first, so that no peer sees a connection close."""
        shell(f"ip link set {self.port} down")
        self.process.kill()


def write_keys():
    """This cluster has no secrets, so its workers read their keys from files."""
    keys = Security.temporary()
    (directory / "cert.pem").write_text(keys.tls_ca_file)
    (directory / "key.pem").write_text(keys.tls_worker_key)
    roles = ("client", "scheduler", "worker")
    files = {f"tls_{role}_{kind}": str(directory / f"{kind}.pem") for role in roles for kind in ("cert", "key")}
    return Security(tls_ca_file=str(directory / "cert.pem"), **files)


def add_when_released(*numbers):
    Event("released").wait()
    return sum(numbers)


def main():
    # A bridge without an address of its own takes that of a port, and changes it when the port goes.
    shell("ip link set lo up; ip link add switch up address 02:00:00:00:00:64 type bridge")
    shell(f"ip address add {MASTER_IP}/24 dev switch")
    master = [executable(), "master", "--ip", MASTER_IP, "--hostname", MASTER_IP, "--work-dir", directory / "master"]
    start("master", [*master, "--node-id", "1", "--bootstrap", "--agent-ping-timeout", "2s"])
    hosts = {host.ip: host for host in map(Host, (1, 2, 3))}
    client = tepui.Client(f"{MASTER_IP}:5050", context="none")

    # The shortest timeout that Dask allows.
    dask.config.set({"distributed.comm.timeouts.tcp": "11s"})
    with TepuiCluster(memory="512MiB", security=write_keys(), client=client) as cluster, Client(cluster) as session:

        def worker_hosts():
            return sorted(worker.host for worker in list(cluster.scheduler.workers.values()))

        # From no workers, the blocked tasks make the cluster grow to its maximum.
        adaptive = cluster.adapt(maximum=2, interval="250ms", target_duration="100ms")
        blocked = session.map(add_when_released, range(50))
        until(lambda: len(worker_hosts()) == 2, "growth", 120)
        adaptive.stop()
        session.cancel(blocked)
        Event("released").set()
        until(lambda: not any(session.call_stack().values()), "idle workers")

        squares = session.map(lambda n: n * n, range(40))
        wait(squares)
        Event("released").clear()
        total = session.submit(sum, [session.submit(add_when_released, square) for square in squares])
        until(lambda: len(session.call_stack()) == 2, "running tasks")

        seen = {"hosts_before": worker_hosts()}
        victim = max(cluster.scheduler.workers.values(), key=lambda worker: len(worker.has_what))
        seen["lost_host"] = victim.host
        seen["lost_results"] = sum(len(task.who_has) == 1 for task in victim.has_what)
        hosts[victim.host].power_off()
        Event("released").set()
        seen["total"] = total.result(timeout=180)
        until(lambda: len(worker_hosts()) == 2 and victim.host not in worker_hosts(), "the replacement", 180)
        seen["hosts_after"] = worker_hosts()

        session.cancel([*squares, total])
        cluster.adapt()
        until(lambda: not worker_hosts() and not cluster.workers, "shrinking")
        until(lambda: all(job.done or job.state == "stopping" for job in client.jobs()), "the end of the jobs")
    print(json.dumps(seen))


if __name__ == "__main__":
    main()
