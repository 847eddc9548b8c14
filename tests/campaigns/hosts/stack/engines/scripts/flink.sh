# Flink with RocksDB state and two TaskManagers. Its checkpoints and output are in MinIO, which runs on this host.

endpoint=http://$(own_address):9000

prepare() {
    build_jar applications/flink/RunningSums.java 'engine/lib/*'
    as_submitter tepui secret set s3-secret < password

    PATH=$PWD/stack/minio/bin:$PATH MINIO_ROOT_USER=tepui MINIO_ROOT_PASSWORD=$(cat password) MINIO_UPDATE=off \
        MINIO_BROWSER=off minio server --quiet --address "${endpoint#http://}" objects > minio.log 2>&1 &
    until curl -sf "$endpoint/minio/health/cluster"; do
        sleep 1
    done

    put flink ''
    # The recount reads without credentials.
    put 'flink?policy=' '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*",
        "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": ["arn:aws:s3:::flink", "arn:aws:s3:::flink/*"]}]}'
}

# put PATH BODY
put() {
    curl -sS --fail-with-body -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user "tepui:$(cat password)" \
        -H "x-amz-content-sha256: $(printf %s "$2" | sha256sum | cut -d ' ' -f 1)" \
        -H 'Content-Type: application/json' --data-binary "$2" "$endpoint/$1"
}

output_url() { echo "$endpoint/flink"; }

submit() {
    # shellcheck disable=SC2016,SC2154
    as_submitter env FLINK_HOME="$PWD/engine" tepui flink submit --name proof --task-managers 2 \
        --storage-dir s3://flink/state --plugin flink-storage/flink-s3-fs-hadoop.jar --secret s3-secret,env=S3_SECRET \
        -D s3.endpoint="$endpoint" -D s3.endpoint.region=us-east-1 -D s3.path.style.access=true \
        -D s3.aws.credentials.provider=org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider \
        -D s3.access.key=tepui -D 's3.secret.key=${env.S3_SECRET}' \
        -D state.backend.type=rocksdb -D execution.checkpointing.incremental=true \
        -D execution.checkpointing.interval=2s -D env.java.opts.all="$jvm_flags" \
        -D jobmanager.memory.process.size=1g -D taskmanager.memory.process.size=1280m \
        --class RunningSums application.jar -- s3://flink/output
}

recount() {
    as_submitter tepui logs proof --stderr > jobmanager.log
    as_submitter tepui logs proof >> jobmanager.log
    grep -q EmbeddedRocksDBStateBackend jobmanager.log

    touch stop
    as_submitter tepui flink stop proof >&2
    records recount flink "$(output_url)"
}
