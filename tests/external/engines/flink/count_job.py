"""Test job like CountJob.java, with keyed state in a DataStream function and a Table function from --py-files."""

import sys

import rows
from pyflink.common import Row, Types
from pyflink.datastream import KeyedProcessFunction, StreamExecutionEnvironment
from pyflink.datastream.state import ValueStateDescriptor
from pyflink.table import StreamTableEnvironment
from pyflink.table.udf import udf


class RunningSum(KeyedProcessFunction):
    def open(self, context):
        self.sum = context.get_state(ValueStateDescriptor("sum", Types.LONG()))

    def process_element(self, row, context):
        self.sum.update((self.sum.value() or 0) + row[0])
        yield Row(row[0], self.sum.value())


def main(output):
    environment = StreamExecutionEnvironment.get_execution_environment()
    tables = StreamTableEnvironment.create(environment)
    tables.execute_sql(
        "CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '50', "
        "'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '50000')"
    )
    tables.execute_sql(
        f"CREATE TABLE lines (line STRING) WITH ('connector' = 'filesystem', 'path' = '{output}', 'format' = 'raw', "
        "'sink.rolling-policy.file-size' = '1b')"
    )

    numbers = tables.to_data_stream(tables.from_path("numbers"))
    sums = numbers.key_by(lambda row: row[0] % 7).process(RunningSum(), Types.ROW([Types.LONG(), Types.LONG()]))
    tables.create_temporary_view("sums", sums)
    tables.create_temporary_function("format_row", udf(rows.format_row, result_type="STRING"))
    tables.execute_sql("INSERT INTO lines SELECT format_row(f0, f1) FROM sums").wait()


if __name__ == "__main__":
    if sys.argv[1] != "--output":
        raise ValueError(f"unknown option {sys.argv[1]}")
    main(sys.argv[2])
