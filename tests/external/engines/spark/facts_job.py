"""Prints what the driver and an executor see, as one line of JSON. The arguments are files to read.

The facts of the JVMs come from JvmFacts.java, whose jar the scenario passes as a package or a jar.
"""

import json
import os
import sys
from pathlib import Path

from pyspark import SparkContext, SparkFiles

names = sys.argv[1:]


def read_facts(_):
    return {
        "city": os.environ.get("CITY"),
        "files": {name: Path(name).read_text(encoding="utf-8") for name in names},
        "has_home": os.access(os.environ["HOME"], os.W_OK),
        "is_packed_python": "PACKED" in os.environ,
        "spark_files": [name for name in names if os.path.exists(SparkFiles.get(name))],
        "spark_home": os.environ["SPARK_HOME"],
        "uid": os.getuid(),
    }


with SparkContext() as context:
    jvm = context._jvm.JvmFacts
    driver = {**read_facts(None), **jvm.read()}
    executor = {**context.parallelize([0], 1).map(read_facts).first(), **jvm.readOnExecutor(context._jsc)}
    print("facts", json.dumps({"driver": driver, "executor": executor}), flush=True)
