"""Runs Spark's examples, unmodified, one after another in this driver. The argument is a JSON list of command lines.

They share one SparkContext and its executor: creating a context returns that one, and stopping it does nothing.
"""

import json
import runpy
import sys
import time
import traceback

from pyspark import SparkContext
from pyspark.sql import SparkSession


def share(context):
    SparkContext.__new__ = lambda *_arguments, **_keywords: context
    SparkContext.__init__ = lambda *_arguments, **_keywords: None
    SparkContext.stop = lambda _: None
    SparkSession.stop = lambda _: None


def run(command):
    sys.argv = command
    try:
        runpy.run_path(command[0], run_name="__main__")
    except SystemExit as end:
        return not end.code
    except Exception:  # noqa: BLE001 (one failure must not hide the others)
        traceback.print_exc()
        return False
    return True


commands = json.loads(sys.argv[1])
session = SparkSession.builder.getOrCreate()
share(session.sparkContext)

for command in commands:
    start = time.monotonic()
    result = "passed" if run(command) else "failed"
    print(f"\nexample {result}: {command[0]} in {time.monotonic() - start:.1f} s", flush=True)
    session.catalog.clearCache()
