"""The benchmark's job in Spark Structured Streaming. Prints the seconds that it took."""

import time

from pyspark.sql import SparkSession

SETTINGS = {
    "spark.driver.host": "127.0.0.1",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.shuffle.partitions": 2,
    "spark.ui.enabled": False,
}
QUERY = "SELECT window.start, window.end, key, count(*), sum(amount) FROM events GROUP BY window(t, '1 hour'), key"

spark = SparkSession.builder.config(map=SETTINGS).getOrCreate()
reader = spark.readStream.schema("seq LONG, key STRING, amount LONG, ms LONG").option("maxFilesPerTrigger", 4)
events = reader.csv("in", header=True).selectExpr("key", "amount", "timestamp_millis(ms) AS t")
events.withWatermark("t", "1 day").createTempView("events")
stream = spark.sql(QUERY).writeStream.trigger(availableNow=True).start("out", "csv", checkpointLocation="state")
started = time.monotonic()
stream.awaitTermination()
print("real", time.monotonic() - started)
spark.stop()
