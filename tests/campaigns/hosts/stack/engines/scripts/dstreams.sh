# Spark Streaming with a receiver, whose log, checkpoint and output are on HDFS. Each host has a DataNode.

prepare() { build_jar applications/spark/ReliableCounts.java 'engine/jars/*'; }
start_single_services() { run_job namenode; }
start_replicated_services() { run_job datanode; }
wait_for_services() { wait_for_instances datanode ipc; }
feed() { records serve 9999; }
output_url() { hdfs_url /counts/output; }

submit() {
    # The receiver occupies one core.
    submit_to_spark --executor-cores 2 --class ReliableCounts application.jar "$(own_address)" 9999 /counts
}
