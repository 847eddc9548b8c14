# Runs one step of an application on the terminal host: `step.sh APPLICATION STEP`. scenario.rs has their order, and
# APPLICATION.sh replaces the steps that do nothing here.
set -euo pipefail
application=$1

# These spare two cores the optimizing compiler and the collector threads of a dozen JVMs.
jvm_flags='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC'
export JAVA_TOOL_OPTIONS=$jvm_flags

prepare() { :; }
# Only the host that keeps its power is offered.
start_single_services() { :; }
# Runs once for each agent, while only that one is offered.
prepare_agent() { :; }
start_replicated_services() { :; }
# Runs after a host has returned.
wait_for_services() { :; }
# Creates the input until the file `stop` exists, and then stays.
feed() { sleep infinity; }

# Keeps the creation time of the newest record of the output in the file `newest`.
observe() { records observe "$application" "$(output_url)"; }

recount() {
    touch stop
    records recount "$application" "$(output_url)"
}

records() { python3 -B scripts/records.py "$@"; }

# The address of this host.
own_address() { ip -brief -4 address show eth0 | sed -E 's,.* ([0-9.]+)/.*,\1,'; }

# Runs a command as a Unix user without root, with the token of a submitter.
as_submitter() {
    install -d -o 65534 home
    install -m 600 -o 65534 .config/tepui/client.toml home/client.toml
    if [ -d jvm ]; then
        export TEPUI_JVM_SOURCES=$PWD/jvm
    fi
    HOME=$PWD/home TEPUI_CLIENT_FILE=$PWD/home/client.toml setpriv --reuid=65534 --regid=65534 --clear-groups "$@"
}

# build_jar SOURCE CLASS_PATH
build_jar() {
    javac -proc:none -cp "$2" -d classes "$1"
    jar cf application.jar -C classes .
}

# Runs a job of examples/stack, and waits until it is ready.
run_job() {
    sed -i "1i env.JAVA_TOOL_OPTIONS = '$jvm_flags'" "examples/$1.toml"
    as_submitter tepui job run "examples/$1.toml" --wait
}

# list_endpoints JOB PORT_NAME
list_endpoints() { tepui job endpoints "$1" --port "$2" -o json | records addresses; }

# wait_for_instances JOB PORT_NAME: waits until three are listed and accept connections.
wait_for_instances() {
    until list_endpoints "$1" "$2" | records connect 3; do
        sleep 1
    done
}

hdfs_url() { echo "http://$(list_endpoints namenode http)/webhdfs/v1$1"; }

submit_to_spark() {
    as_submitter env HADOOP_CONF_DIR="$PWD/examples/hadoop/client" SPARK_HOME="$PWD/engine" \
        tepui spark submit --name proof --num-executors 1 --driver-memory 512m --executor-memory 512m \
        --driver-java-options "$jvm_flags" --conf spark.executor.extraJavaOptions="$jvm_flags" \
        --conf spark.ui.enabled=false "$@"
}

# shellcheck source=/dev/null
. "scripts/$application.sh"
"$2"
