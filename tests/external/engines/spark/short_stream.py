"""Runs a stream over the files in the first argument until they are read. The second argument is its checkpoint."""

import sys

from pyspark.sql import SparkSession

lines = SparkSession.builder.getOrCreate().readStream.text(sys.argv[1])
writer = lines.writeStream.format("noop").trigger(availableNow=True)
writer.option("checkpointLocation", sys.argv[2]).start().awaitTermination()
