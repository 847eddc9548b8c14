"""Keeps running counts of the words from a socket in `totals`, with a write-ahead log and a checkpoint.

While the file `hold` exists, words are received and logged but not processed.
"""

import json
import sys
from pathlib import Path

from job_files import publish, to_pair, wait_while_held
from pyspark import SparkContext
from pyspark.streaming import StreamingContext, StreamingListener

directory = Path(sys.argv[1])


class ReceivedRecords(StreamingListener):
    """Publishes how many records this driver has assigned to batches, which it does only after they are logged."""

    total = 0

    def onBatchSubmitted(self, event):
        self.total += event.batchInfo().numRecords()
        publish(directory / "received", str(self.total))


def write_totals(totals):
    if (directory / "hold").exists():
        (directory / "held").touch()
        wait_while_held(directory)
    publish(directory / "totals", json.dumps(totals.collectAsMap()))


def create():
    streaming = StreamingContext(SparkContext(), 4)
    pairs = streaming.socketTextStream("127.0.0.1", int(sys.argv[2])).map(to_pair)
    pairs.updateStateByKey(lambda ones, total: sum(ones) + (total or 0), 1).foreachRDD(write_totals)
    return streaming


context = StreamingContext.getOrCreate(str(directory / "checkpoint"), create)
context.addStreamingListener(ReceivedRecords())
context.start()
context.awaitTermination()
