#!/bin/sh
# Starts a JVM of a Flink job in its sandbox. Arguments: Flink's version, its home on the submitter, and those of java.
version=$1 submitted_home=$2
shift 2

dist=
# An archive from --engine-uri is unpacked in the sandbox; PyPI's source archive has its jars in deps/.
for home in "$PWD" "$PWD"/* "$PWD"/*/deps "$submitted_home" "${FLINK_HOME:-$submitted_home}"; do
    if [ -f "$home/lib/flink-dist-$version.jar" ]; then
        dist=$home/lib/flink-dist-$version.jar
        break
    fi
done
if [ -z "$dist" ]; then
    echo "error: this agent has no Flink $version in $submitted_home or FLINK_HOME; install it or use --engine-uri" >&2
    exit 65
fi
java=${JAVA_HOME:+$JAVA_HOME/bin/}java
if ! command -v "$java" >/dev/null; then
    echo "error: this agent has no $java; install a Java runtime, or set JAVA_HOME for the agent" >&2
    exit 65
fi

# Flink expects its other jars to take precedence over flink-dist.
class_path=tepui-flink.jar
for jar in "$home"/lib/*.jar "$home"/lib/*/*.jar; do
    if [ -f "$jar" ] && [ "$jar" != "$dist" ]; then
        class_path=$class_path:$jar
    fi
done
class_path="$class_path:$dist:jars/*${HADOOP_CLASSPATH:+:$HADOOP_CLASSPATH}${HADOOP_CONF_DIR:+:$HADOOP_CONF_DIR}"

export FLINK_HOME="$home" FLINK_LIB_DIR="$home/lib" FLINK_OPT_DIR="$home/opt"
export FLINK_PLUGINS_DIR="${FLINK_PLUGINS_DIR:-$home/plugins}"
# Without a locale, the JVM cannot open files with non-ASCII names.
export LANG="${LANG:-C.UTF-8}"
mkdir -p tmp
exec "$java" -cp "$class_path" -Djava.io.tmpdir="$PWD/tmp" "$@"
