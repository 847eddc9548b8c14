# Structured Streaming in an image, from Kafka to HDFS. Each host has a broker. To save two JVMs, HDFS has one DataNode.

prepare() {
    tar -cf spark.tar --transform 's,^engine,opt/spark,' engine/{bin,jars,python}
    records write-image /run/shared/spark java-image.tar spark.tar
}

start_single_services() {
    sed -i 's/^count = 3$/count = 1/' examples/datanode.toml
    run_job namenode
    run_job datanode
}

# The gaps do not include the first use of the image on an agent.
prepare_agent() { as_submitter tepui run --image spark -- true; }

start_replicated_services() {
    run_job kafka
    run_job topic
}

wait_for_services() { wait_for_instances kafka client; }

feed() {
    records print | java -Xmx128m -cp 'stack/kafka/lib/*' org.apache.kafka.tools.ConsoleProducer \
        --bootstrap-server "$(list_endpoints kafka client)" --topic events \
        --timeout 100 --request-timeout-ms 5000 --message-send-max-retries 1000000
}

output_url() { hdfs_url /unique/output; }

submit() {
    local jars=(spark4-kafka/*.jar)
    submit_to_spark --image spark --conf spark.sql.shuffle.partitions=1 --jars "$(IFS=,; echo "${jars[*]}")" \
        applications/spark/unique_events.py kafka.data.tepui:9092 events /unique
}
