"""Starts streams that keep checkpoints, and then creates the file `started-GENERATION` in the first argument.

The other arguments are the checkpoint directories. The one whose name is `dstream` belongs to a StreamingContext.
"""

import os
import sys
import threading
from pathlib import Path

from pyspark import SparkContext
from pyspark.sql import SparkSession
from pyspark.streaming import StreamingContext

directory = Path(sys.argv[1])
started = directory / f"started-{os.environ['TEPUI_DRIVER_GENERATION']}"


def create():
    streaming = StreamingContext(SparkContext(), 5)
    streaming.textFileStream(str(directory / "input")).count().foreachRDD(lambda counts: counts.collect())
    return streaming


(directory / "input").mkdir(exist_ok=True)
for checkpoint in sys.argv[2:]:
    if checkpoint.endswith("dstream"):
        StreamingContext.getOrCreate(checkpoint, create).start()
    else:
        lines = SparkSession.builder.getOrCreate().readStream.text(str(directory / "input"))
        writer = lines.writeStream.format("noop").trigger(processingTime="5 seconds")
        writer.option("checkpointLocation", checkpoint).start()

# The directory of DStreams is checked before the first task.
SparkContext.getOrCreate().parallelize([0], 1).count()
started.touch()
threading.Event().wait()
