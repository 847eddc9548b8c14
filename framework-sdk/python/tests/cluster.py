"""A secure cluster of real processes on loopback, and ways to make its parts fail."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import time
import tomllib
from pathlib import Path

# Tasks inherit this variable from their agent, so it finds the processes of one node.
NODE_VARIABLE = "PYTEST_TEPUI_NODE"


def executable():
    path = os.environ.get("TEPUI_UNDER_TEST") or os.environ.get("TEPUI")
    assert path, "set TEPUI to the path of the tepui executable"
    return os.path.abspath(path)


def until(condition, what="a condition", seconds=60):
    """Polls until `condition` returns a true value, and returns that."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
    return result


def clean_environment():
    return {name: value for name, value in os.environ.items() if not name.startswith(("TEPUI", "MESOS_"))}


_used_ports = set()


def free_port():
    """Returns a port below the ephemeral range, so that no connection takes it while its server is down."""
    while True:
        port = random.SystemRandom().randrange(10000, 20000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            if port not in _used_ports:
                _used_ports.add(port)
                return port


def processes_with(*variables):
    """Returns the IDs of the processes that have all these `NAME=VALUE` entries in their environment."""
    found = []
    for path in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if {variable.encode() for variable in variables} <= set(path.read_bytes().split(b"\0")):
                found.append(int(path.parent.name))
    return found


def kill_all(pids):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return pids


class Node:
    """A master or an agent."""

    def __init__(self, directory, kind, ip, *flags):
        port = free_port()
        self.address = f"{ip}:{port}"
        self.directory = directory
        self.marker = f"{NODE_VARIABLE}={directory}"
        self.command = [executable(), kind, "--ip", ip, "--hostname", ip, "--port", port]
        self.command += ["--work-dir", directory, *flags]
        self.start()

    def start(self):
        environment = {**clean_environment(), NODE_VARIABLE: str(self.directory)}
        with open(f"{self.directory}.log", "ab") as log:
            command = list(map(str, self.command))
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self):
        """Kills the server and all that it has started."""
        self.process.kill()
        self.process.wait()
        for variable in (self.marker, f"TEPUI_WORK_DIR={self.directory}"):
            until(lambda variable=variable: not kill_all(processes_with(variable)), "the end of the tasks")


class Cluster:
    """Three masters and some agents. Leaving the context kills them."""

    def __init__(self, directory, agents=2, master_flags=(), agent_flags=()):
        self.directory = Path(directory)
        self.client_file = self.directory / "master-1/admin.toml"
        self.agents = [f"127.0.0.{10 + number}" for number in range(1, agents + 1)]
        self.master_flags = master_flags
        self.agent_flags = agent_flags
        self.nodes = {}
        self.masters = []

    def __enter__(self):
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.nodes.values():
            node.kill()

    @property
    def env(self):
        return {"TEPUI_CLIENT_FILE": str(self.client_file), "TEPUI_MASTERS": ",".join(self.masters)}

    @property
    def context(self):
        """The administrator's `masters`, `ca_cert` and `token`."""
        table = tomllib.loads(self.client_file.read_text())
        return table["contexts"][table["current"]]

    def cli(self, *args):
        command = [executable(), *map(str, args)]
        environment = clean_environment() | self.env
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)
        assert result.returncode == 0, f"tepui {args}: {result.stderr}"
        return result.stdout

    def json(self, *args):
        return json.loads(self.cli(*args, "-o", "json"))

    def leader(self):
        return until(self._find_leader, "a leader")

    @contextlib.contextmanager
    def leader_killed(self):
        address = self.leader()
        self.nodes[address].kill()
        try:
            yield address
        finally:
            self.nodes[address].start()
            until(lambda: self._has_rejoined(address), "the restarted master")

    @contextlib.contextmanager
    def leader_frozen(self):
        """The leader neither responds nor closes its connections, like a host that has lost power."""
        address = self.leader()
        self.nodes[address].process.send_signal(signal.SIGSTOP)
        try:
            yield address
        finally:
            self.nodes[address].process.send_signal(signal.SIGCONT)
            until(lambda: self._has_rejoined(address), "the resumed master")

    @contextlib.contextmanager
    def masters_frozen(self):
        for address in self.masters:
            self.nodes[address].process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            for address in self.masters:
                self.nodes[address].process.send_signal(signal.SIGCONT)
            until(lambda: all(map(self._has_rejoined, self.masters)), "the resumed masters")

    @contextlib.contextmanager
    def agent_killed(self, hostname):
        self.nodes[hostname].kill()
        try:
            yield
        finally:
            self.nodes[hostname].start()

    def kill_processes(self, *variables):
        """Kills the processes on this cluster's agents that have these variables, and returns their IDs."""
        return kill_all([pid for name in self.agents for pid in processes_with(self.nodes[name].marker, *variables)])

    def _start(self):
        self._start_master(1, "--bootstrap", "--secure")
        until(self.client_file.exists, "the administrator's client file")
        for number in (2, 3):
            self._start_master(number, "--join", self.masters[0], "--token-file", self._token("master", number))
            until(lambda: self._voters() == len(self.masters), f"master {number}")

        token = self._token("agent", 1)
        for number, hostname in enumerate(self.agents):
            first_port = 21000 + 200 * number
            resources = f"cpus:4;mem:4096;disk:1024;ports:[{first_port}-{first_port + 199}]"
            flags = ["--masters", ",".join(self.masters), "--token-file", token]
            # On a disk that is 90% full, an agent would delete the output of every finished task within a minute.
            flags += ["--gc-disk-headroom", "0"]
            if "--resources" not in self.agent_flags:
                flags += ["--resources", resources]
            self.nodes[hostname] = Node(self.directory / hostname, "agent", hostname, *flags, *self.agent_flags)
        until(lambda: all(hostname in self.cli("agents") for hostname in self.agents), "the agents")

    def _start_master(self, number, *flags):
        flags = ["--peer-port", free_port(), *flags, *self.master_flags]
        node = Node(self.directory / f"master-{number}", "master", "127.0.0.1", *flags)
        self.nodes[node.address] = node
        self.masters.append(node.address)

    def _token(self, kind, number):
        path = self.directory / f"{kind}-{number}.token"
        path.touch(0o600)
        path.write_text(self.cli("token", "create", f"--{kind}"))
        return path

    def _raft_status(self):
        """Unlike `cli`, this tolerates the moments without a leader."""
        command = [executable(), "raft", "status", "-o", "json"]
        result = subprocess.run(command, env=clean_environment() | self.env, capture_output=True, check=False)
        return {"leader": None, "masters": [], **json.loads(result.stdout or "{}")}

    def _find_leader(self):
        status = self._raft_status()
        leaders = (master for master in status["masters"] if master.get("node_id", 0) == status["leader"])
        return next(leaders, {}).get("address")

    def _voters(self):
        return sum(master.get("vote") == "voter" for master in self._raft_status()["masters"])

    def _has_rejoined(self, address):
        status = self._raft_status()
        master = next((master for master in status["masters"] if master["address"] == address), {"silent": True})
        return not master["silent"] and master.get("status", {}).get("leader", 0) == status["leader"]
