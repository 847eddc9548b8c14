"""The input and the recount of the applications. A record begins with its number and its creation time in ms.

The first argument names a function in COMMANDS. All files are in the working directory.
"""

import hashlib
import itertools
import json
import os
import platform
import socket
import sys
import threading
import time
import urllib.parse
import urllib.request
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

RECORDS_PER_SECOND = 20
SEND_INTERVAL_SECONDS = 1
POLL_INTERVAL_SECONDS = 0.5
REQUEST_TIMEOUT_SECONDS = 5
# How long the recount waits for the last record.
DRAIN_TIMEOUT_SECONDS = 300


def publish(name, value):
    Path(f"{name}.new").write_text(str(value))
    os.replace(f"{name}.new", name)


class Input:
    """Creates records at a steady rate until the file `stop` exists. Their number is then in the file `created`."""

    def __init__(self):
        self.records = []
        threading.Thread(target=self.create, daemon=True).start()

    def create(self):
        while not Path("stop").exists():
            self.records.append(f"{len(self.records)},{time.time_ns() // 1_000_000}")
            time.sleep(1 / RECORDS_PER_SECOND)
        publish("created", len(self.records))


def serve(port):
    """Sends blocks to the receiver that connected last, and notes each attempt in the file `sent`."""
    source = Input()
    lock = threading.Lock()
    acknowledged = 0
    current = None

    def send_blocks(connection):
        nonlocal acknowledged
        while True:
            with lock:
                if connection is not current:
                    return
                block = source.records[acknowledged:]
                end = acknowledged + len(block)
                with open("sent", "a") as sent:
                    sent.writelines(f"{record}\n" for record in block)

            if block:
                connection.sendall(("\n".join(block) + "\n\n").encode())
                if not connection.recv(1):
                    return
                with lock:
                    acknowledged = max(acknowledged, end)
            time.sleep(SEND_INTERVAL_SECONDS)

    with socket.create_server(("", int(port))) as server:
        while True:
            accepted, _ = server.accept()
            with lock:
                current = accepted
            threading.Thread(target=send_blocks, args=[accepted], daemon=True).start()


def print_records():
    """Prints each record after an old one, which only a stream that keeps its state leaves out.

    Only every tenth is ever repeated, so that repeats cannot fill a gap.
    """
    source = Input()
    for number in itertools.count():
        while number >= len(source.records):
            time.sleep(1 / RECORDS_PER_SECOND)
        print(source.records[number // 20 * 10], source.records[number], sep="\n", flush=True)


def fetch(url):
    with urllib.request.urlopen(url, timeout=REQUEST_TIMEOUT_SECONDS) as response:
        return response.read().decode()


def list_hdfs(url):
    statuses = json.loads(fetch(f"{url}?op=LISTSTATUS"))["FileStatuses"]["FileStatus"]
    return [status["pathSuffix"] for status in statuses if not status["pathSuffix"].startswith(".")]


class Output:
    """The committed files of an application. Each is read once."""

    def __init__(self, application, url):
        self.application = application
        self.url = url
        self.cache = {}

    def read(self, name):
        if name not in self.cache:
            query = "" if self.application == "flink" else "?op=OPEN"
            self.cache[name] = fetch(f"{self.url}/{name}{query}").splitlines()
        return self.cache[name]

    def list_files(self):
        if self.application == "dstreams":
            return sorted(list_hdfs(self.url), key=int)
        if self.application == "structured":
            return self.list_sink_files()
        return self.list_objects("output/part-")

    def list_sink_files(self):
        """Spark's file sink commits a file by naming it in its log, after a line with the log's version."""
        logs = list_hdfs(f"{self.url}/_spark_metadata")
        entries = [line for log in logs for line in self.read(f"_spark_metadata/{log}")[1:]]
        return list(dict.fromkeys(json.loads(entry)["path"].rsplit("/", 1)[1] for entry in entries))

    def list_objects(self, prefix):
        keys = []
        while True:
            query = urllib.parse.urlencode({"prefix": prefix, "marker": keys[-1] if keys else ""})
            page = ElementTree.fromstring(fetch(f"{self.url}?{query}"))
            keys += [key.text for key in page.findall("{*}Contents/{*}Key")]
            if page.findtext("{*}IsTruncated") != "true":
                return keys

    def read_all(self):
        return [self.read(name) for name in self.list_files()]


def parse_records(lines):
    return [[int(field) for field in line.split(",")] for line in lines if not line.startswith("total,")]


def observe(application, url):
    output = Output(application, url)
    newest = 0
    while True:
        try:
            # The newest files come first, so that one on a silent DataNode does not hide them.
            for name in reversed([name for name in output.list_files() if name not in output.cache]):
                newest = max([newest, *(record[1] for record in parse_records(output.read(name)))])
                publish("newest", newest)
        except OSError as error:
            print(f"{time.strftime('%T')} cannot read the output: {error}", flush=True)
        time.sleep(POLL_INTERVAL_SECONDS)


def check_counts(numbers, limits):
    """Each number of `limits` must occur at least once and at most as often as it says, and no other one."""
    counts = Counter(numbers)
    lost = [number for number in limits if counts[number] == 0]
    repeated = [number for number, count in counts.items() if count > limits.get(number, 0)]
    if lost or repeated:
        sys.exit(f"{len(lost)} records are lost: {lost[:50]}; {len(repeated)} are repeated: {repeated[:50]}")


def check_totals(batches):
    """The state must have counted each batch once."""
    count = 0
    for lines in batches:
        count += len(parse_records(lines))
        totals = [line for line in lines if line.startswith("total,")]
        if totals != ([f"total,{count}"] if count else []):
            sys.exit(f"the batches have {count} records so far, but the state says {totals}")


def check_sums(records):
    sums = Counter()
    for number, _, stored in sorted(records):
        sums[number % 7] += number
        if stored != sums[number % 7]:
            sys.exit(f"the sum at {number} is {stored}, not {sums[number % 7]}")


def check_tail(records):
    """The stop must have committed the records since the last checkpoint. The file `stop` was created before it."""
    missing_ms = Path("stop").stat().st_mtime_ns // 1_000_000 - max(record[1] for record in records)
    if missing_ms > 0:
        sys.exit(f"the output ends {missing_ms} ms before the stop")


def wait_for_all(application, url):
    """Returns the number of records created, once the output has them all or the time is up."""
    output = Output(application, url)
    deadline = time.monotonic() + DRAIN_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(1)
        numbers = {record[0] for lines in read_past_failures(output) for record in parse_records(lines)}
        if Path("created").exists() and len(numbers) >= int(Path("created").read_text()):
            break
    return int(Path("created").read_text())


def read_past_failures(output):
    """HDFS may direct a read to the DataNode that is off, or to one that has not reported its blocks yet."""
    deadline = time.monotonic() + DRAIN_TIMEOUT_SECONDS
    while True:
        try:
            return output.read_all()
        except OSError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(1)


def recount(application, url):
    """Reads every file again, because a batch that runs twice replaces its file."""
    created = None if application == "flink" else wait_for_all(application, url)
    files = read_past_failures(Output(application, url))
    records = [record for lines in files for record in parse_records(lines)]
    numbers = [record[0] for record in records]

    # Flink's source is its own, and has stopped with the job.
    limits = dict.fromkeys(range(max(numbers) + 1 if created is None else created), 1)
    if application == "dstreams":
        # Spark stores a block again if its acknowledgement was lost.
        limits.update(Counter(record[0] for record in parse_records(Path("sent").read_text().splitlines())))
        check_totals(files)
    check_counts(numbers, limits)
    if application == "flink":
        check_sums(records)
        check_tail(records)

    resent = sum(limit > 1 for limit in limits.values())
    print(f"{len(limits)} records, none lost; {resent} sent again, {len(numbers) - len(limits)} stored twice")


def print_addresses():
    """Turns the JSON of `tepui job endpoints` into a list with commas."""
    print(",".join(f"{endpoint['host']}:{endpoint['port']}" for endpoint in json.load(sys.stdin)))


def connect(count):
    addresses = sys.stdin.read().strip().split(",")
    if len(addresses) != int(count):
        sys.exit(f"listed are {addresses}")
    for address in addresses:
        socket.create_connection(address.split(":"), REQUEST_TIMEOUT_SECONDS).close()


def write_image(directory, *layers):
    """Writes an OCI layout with uncompressed layers, which the agents unpack fastest."""
    blobs = Path(directory, "blobs/sha256")
    blobs.mkdir(parents=True)

    def add(kind, content):
        digest = hashlib.sha256(content).hexdigest()
        (blobs / digest).write_bytes(content)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    descriptors = [add("layer.v1.tar", Path(layer).read_bytes()) for layer in layers]
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": {"Env": ["PATH=/usr/bin:/bin", "SPARK_HOME=/opt/spark"]},
        "rootfs": {"type": "layers", "diff_ids": [descriptor["digest"] for descriptor in descriptors]},
    }
    manifest = {"schemaVersion": 2, "config": add("config.v1+json", json.dumps(config).encode()), "layers": descriptors}
    entry = add("manifest.v1+json", json.dumps(manifest).encode())
    entry["annotations"] = {"org.opencontainers.image.ref.name": "latest"}

    Path(directory, "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [entry]}))
    Path(directory, "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


COMMANDS = {
    "serve": serve,
    "print": print_records,
    "observe": observe,
    "recount": recount,
    "addresses": print_addresses,
    "connect": connect,
    "write-image": write_image,
}

if __name__ == "__main__":
    COMMANDS[sys.argv[1]](*sys.argv[2:])
