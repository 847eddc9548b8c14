"""Counts the words of each NAME.in of a directory into NAME.out, until the file `stop` appears.

Further arguments are files in the working directory, which driver and executors report in `facts`.
"""

import json
import operator
import os
import sys
import time
from pathlib import Path

from job_files import publish, to_pair, wait_while_held
from pyspark import SparkContext

directory = Path(sys.argv[1])
names = sys.argv[2:]


def read_facts(_):
    return {
        "files": [Path(name).read_text() for name in names],
        "greeting": os.environ.get("GREETING"),
        "secret": os.environ.get("_SPARK_AUTH_SECRET"),
        "home": os.environ["SPARK_HOME"],
    }


def to_pairs(words):
    (directory / os.environ["MESOS_TASK_ID"]).touch()
    wait_while_held(directory)
    return map(to_pair, words)


with SparkContext() as context:
    (directory / "started").touch()
    if names:
        facts = [read_facts(None), *context.parallelize([0], 1).map(read_facts).collect()]
        publish(directory / "facts", json.dumps(facts))
    while not (directory / "stop").exists():
        for request in directory.glob("*.in"):
            if not request.with_suffix(".out").exists():
                words = context.parallelize(request.read_text().split(), 2)
                counts = words.mapPartitions(to_pairs).reduceByKey(operator.add, 2).collectAsMap()
                publish(request.with_suffix(".out"), json.dumps(counts))
        time.sleep(0.1)
