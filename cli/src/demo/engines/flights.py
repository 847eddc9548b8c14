"""The demo's job in Spark Structured Streaming: flights and departure delays per carrier and day.

Its argument is the directory that holds `source`, `sink` and `checkpoint`.
"""

import sys

from pyspark.sql import SparkSession, functions

directory = sys.argv[1]
spark = SparkSession.builder.config("spark.sql.session.timeZone", "UTC").getOrCreate()
(
    spark.readStream.schema("carrier STRING, dep_delay INT, time_hour TIMESTAMP")
    .csv(f"{directory}/source")
    .withWatermark("time_hour", "1 hour")
    .groupBy(functions.window("time_hour", "1 day"), "carrier")
    .agg(
        functions.count("*").alias("flights"),
        functions.count("dep_delay").alias("departed"),
        functions.sum("dep_delay").alias("delay_minutes"),
    )
    .select("window.start", "carrier", "flights", "departed", "delay_minutes")
    .writeStream.start(f"{directory}/sink", format="csv", checkpointLocation=f"{directory}/checkpoint")
    .awaitTermination()
)
