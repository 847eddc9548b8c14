"""A Spark application that fails without an argument, and otherwise waits for a gate in that directory."""

import os
import sys
import time
from pathlib import Path

from pyspark import SparkContext

if len(sys.argv) < 2:
    raise ValueError("bad input")

directory = Path(sys.argv[1])
with open(directory / "spark.starts", "a") as starts:
    print(os.environ["TEPUI_JOB_NAME"], file=starts)
while not (directory / "spark.gate").exists():
    time.sleep(0.2)
print("sum", SparkContext().parallelize(range(100), 2).sum())
