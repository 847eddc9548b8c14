# Starts a Spark process in a sandbox: `driver SPARK_SUBMIT_ARGUMENTS...` or `executor JAVA_ARGUMENTS...`.
#
# The JVM replaces this shell. It is then the task's main process, so when it exits or halts, the agent kills the Python
# processes that it started. Settings arrive as arguments and variables and are never evaluated.

place=${TEPUI_SPARK_IMAGE:+the image $TEPUI_SPARK_IMAGE}
place=${place:-$HOSTNAME}
# Options of every JVM. None contains a space. The agent's keep Spark within its internal ports.
java_options=($TEPUI_SPARK_PORT_OPTIONS)

fail() {
    echo "error: $1" >&2
    if [[ -n $TEPUI_DRIVER_TOKEN ]]; then
        PATH=${JAVA_HOME:+$JAVA_HOME/bin:}$PATH java -cp tepui-spark.jar tepui.spark.StartFailure "$1" &>/dev/null
    fi
    exit 78
}

# Driver, executors and plugin must agree on the version of Spark.
use_home() {
    local jar
    [[ -n $1 ]] || return
    for jar in "$1"/jars/spark-core_*.jar; do
        if [[ $jar == *-"$TEPUI_SPARK_VERSION".jar && -f $jar ]]; then
            SPARK_HOME=$(cd -- "$1" && pwd)
            return
        elif [[ -f $jar && -z $other_spark ]]; then
            jar=${jar##*/spark-core_}
            jar=${jar#*-}
            other_spark="Spark ${jar%.jar} in $1"
        fi
    done
    return 1
}

use_python_package() {
    local home
    home=$(python3 -c 'import importlib.util as u; print(u.find_spec("pyspark").origin)' 2>/dev/null)
    use_home "${home%/*}"
}

find_home() {
    local home other_spark=
    for home in ./*/; do
        use_home "$home" && return
    done

    if [[ -n $TEPUI_SPARK_IMAGE ]]; then
        # The paths of the submitter and the agents need not exist here.
        for home in "$SPARK_HOME" /opt/spark "$TEPUI_SPARK_HOME" "$TEPUI_SPARK_DEFAULT_HOME"; do
            use_home "$home" && return
        done
        use_python_package && return
        fail "$place has ${other_spark:-no Spark in SPARK_HOME, /opt/spark or the pyspark package}, but the \
application was submitted with Spark $TEPUI_SPARK_VERSION; use an image of that version, or submit with the image's"
    fi

    if [[ -n $TEPUI_SPARK_HOME ]]; then
        use_home "$TEPUI_SPARK_HOME" && return
        fail "spark.mesos.executor.home is $TEPUI_SPARK_HOME, which on $HOSTNAME has no Spark $TEPUI_SPARK_VERSION"
    fi
    use_home "$TEPUI_SPARK_DEFAULT_HOME" || use_home "$SPARK_HOME" || use_python_package && return
    fail "$HOSTNAME has no Spark $TEPUI_SPARK_VERSION in the sandbox, $TEPUI_SPARK_DEFAULT_HOME, SPARK_HOME or the \
pyspark package${other_spark:+ (it has $other_spark)}; install it, or use an image, spark.mesos.executor.home or \
spark.executor.uri"
}

find_java() {
    java=$JAVA_HOME/bin/java
    [[ -n $JAVA_HOME && -x $java ]] && return
    java=java
    command -v java >/dev/null ||
        fail "$place has no java in JAVA_HOME or PATH; install a JRE, set JAVA_HOME, or use an image that has one"
}

# The JVM decodes arguments, variables and file names by the locale, and falls back to ASCII if a part of it is missing.
set_locale() {
    case $(locale charmap 2>&1) in
    '' | *ASCII | ANSI_X3.4-1968 | *' '*) export LC_ALL=C.UTF-8 ;;
    esac
}

# A task inherits the agent's HOME. Its own user may have no home, or in an image not even a name.
set_user() {
    local home name=${TEPUI_SPARK_USER:-${SPARK_USER:-spark}}
    if ! id -un >/dev/null 2>&1; then
        export USER=$name LOGNAME=$name TEPUI_SPARK_LOGIN_NAME=${HADOOP_USER_NAME:-$name}
        java_options+=("-Duser.name=${name//[^[:alnum:]._-]/_}")
    elif [[ -n $TEPUI_SPARK_IMAGE && -n $TEPUI_SPARK_USER ]]; then
        export HADOOP_USER_NAME=${HADOOP_USER_NAME:-$name}
    fi

    home=$(unset HOME && echo ~)
    if [[ -n $TEPUI_SPARK_LOGIN_NAME || ! -d $home || $home == / ]]; then
        home=$PWD
        java_options+=(-Duser.home=/proc/self/cwd)
    elif [[ ! -w $home ]]; then
        java_options+=(-Divy.home=/proc/self/cwd/.ivy2)
    fi
    [[ -d $HOME && $HOME != / && (-w $HOME || -O $HOME) ]] || export HOME=$home
}

# The submitter's files precede the agent's on the class path. The variable is for programs that the application starts.
set_hadoop_dir() {
    [[ -f hadoop-conf/core-site.xml ]] || return 0
    if [[ -n $HADOOP_CONF_DIR ]]; then
        export SPARK_DIST_CLASSPATH=$HADOOP_CONF_DIR${SPARK_DIST_CLASSPATH:+:$SPARK_DIST_CLASSPATH}
    fi
    export HADOOP_CONF_DIR=$PWD/hadoop-conf
}

# Builds the class path here, because spark-class would start one more JVM to do so.
build_class_path() {
    local entry
    class_path=
    for entry in "$SPARK_EXECUTOR_CLASSPATH" . hadoop-conf "$SPARK_CONF_DIR" "$SPARK_HOME"/jars/slf4j-api-* \
        "$SPARK_HOME/jars/*" "$HADOOP_CONF_DIR" "$YARN_CONF_DIR" "$SPARK_DIST_CLASSPATH" tepui-spark.jar; do
        class_path+=${entry:+:$entry}
    done
    class_path=${class_path#:}
}

# Spark would provide the files only after the JVM and Python have started, and not in the driver's directory.
localize() {
    [[ -n $TEPUI_SPARK_ARCHIVES$TEPUI_SPARK_DOWNLOADS ]] || return 0
    "$java" -Xmx256m -XX:TieredStopAtLevel=1 "${java_options[@]}" -cp "$class_path" tepui.spark.Localizer "$1" || exit
}

start_driver() {
    # Executors connect to the address that the agent advertises; the host's own name may not resolve elsewhere.
    export SPARK_LOCAL_HOSTNAME=${SPARK_LOCAL_HOSTNAME:-$SPARK_LOCAL_IP}
    export SPARK_LAUNCHER_OPTS="-XX:TieredStopAtLevel=1 $SPARK_LAUNCHER_OPTS"
    export SPARK_SUBMIT_OPTS="${java_options[*]} $SPARK_SUBMIT_OPTS"
    if [[ -n $TEPUI_SPARK_GENERATE_SECRET ]]; then
        # Spark prefers this variable to spark.authenticate.secret.
        _SPARK_AUTH_SECRET=$(od -An -v -N32 -tx1 /dev/urandom | tr -d ' \n')
        [[ ${#_SPARK_AUTH_SECRET} == 64 ]] || fail "failed to generate the secret of spark.authenticate"
        export _SPARK_AUTH_SECRET
    fi
    # The plugin's sitecustomize.py reports the exception that ends a Python program.
    export PYTHONPATH=$PWD/tepui-spark.jar/tepui/spark/python${PYTHONPATH:+:$PYTHONPATH}
    export TEPUI_SPARK_DRIVER_PID=$$ TEPUI_PYTHON_EXCEPTION_FILE=$PWD/tepui-python-exception
    exec "$SPARK_HOME/bin/spark-submit" --master "spark+tepui://$TEPUI_MASTERS" --deploy-mode client "$@"
}

start_executor() {
    local argument arguments=()
    if [[ -n $TEPUI_SPARK_LIBRARY_PATH ]]; then
        export LD_LIBRARY_PATH=$TEPUI_SPARK_LIBRARY_PATH${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
    fi
    if [[ -n $TEPUI_SPARK_LOGIN_NAME && ! -f tepui-spark.jar ]]; then
        mkdir -p tepui/spark && base64 -d <<<"$TEPUI_SPARK_LOGIN_CLASS" >tepui/spark/NamelessUser.class &&
            [[ -s tepui/spark/NamelessUser.class ]] || fail "$place has no user with UID $UID, which Hadoop needs"
    fi
    for argument; do
        if [[ -n $TEPUI_SPARK_LOGIN_NAME && $argument == org.apache.spark.executor.CoarseGrainedExecutorBackend ]]; then
            arguments+=(tepui.spark.NamelessUser)
        fi
        arguments+=("$argument")
    done
    exec "$java" "${java_options[@]}" -cp "$class_path" "${arguments[@]}" --bind-address "$SPARK_LOCAL_IP"
}

find_home
export SPARK_HOME
unset SPARK_ENV_LOADED
. "$SPARK_HOME/bin/load-spark-env.sh"
set_locale
set_user
set_hadoop_dir
build_class_path
export SPARK_LOCAL_IP=${SPARK_LOCAL_IP:-$LIBPROCESS_IP}
if [[ -n $TEPUI_SPARK_SCRATCH_IN_SANDBOX$TEPUI_SPARK_IMAGE ]]; then
    # The agent deletes old sandboxes, whereas the files of a killed process would stay in /tmp. A container does not
    # see the disks that spark.local.dir names.
    export SPARK_LOCAL_DIRS=${SPARK_LOCAL_DIRS:-$PWD/spark-local}
fi

find_java
localize "$1"
# JAVA_HOME may be in an archive.
find_java
if [[ $java == java && -n $JAVA_HOME ]]; then
    echo "warning: $place has no $JAVA_HOME/bin/java; using the java in PATH" >&2
    unset JAVA_HOME
fi
"start_$1" "${@:2}"
