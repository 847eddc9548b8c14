"""Structured Streaming job that writes each record of a stream to text files exactly once, whatever is killed.

    tepui spark submit --name copy --num-executors 1 examples/spark/copy_stream.py /tmp/copy

The stream is the numbers from 0, or a Kafka topic. docs/engines/spark.md shows how to check the output.
"""

import argparse

from pyspark.sql import SparkSession


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", help="absolute path or URI for the output and the checkpoint, shared by all hosts")
    parser.add_argument("--kafka", nargs=2, metavar=("SERVERS", "TOPIC"), help="needs Spark's Kafka connector")
    args = parser.parse_args()

    reader = SparkSession.builder.getOrCreate().readStream
    if args.kafka:
        servers, topic = args.kafka
        reader = reader.format("kafka").option("kafka.bootstrap.servers", servers)
        reader = reader.options(subscribe=topic, startingOffsets="earliest")
    else:
        reader = reader.format("rate").options(rowsPerSecond=100, numPartitions=2)

    # A relaunched driver runs this program from the top, and the query resumes from its checkpoint.
    query = (
        reader.load()
        .selectExpr("CAST(value AS STRING)")
        .writeStream.format("text")
        .option("checkpointLocation", f"{args.directory}/checkpoint")
        .trigger(processingTime="1 second")
        .start(f"{args.directory}/output")
    )
    query.awaitTermination()


if __name__ == "__main__":
    main()
