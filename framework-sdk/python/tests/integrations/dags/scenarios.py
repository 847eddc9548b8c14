"""The DAGs of test_airflow.py. Each start of a job appends its name to a file, and a job waits until a gate exists."""

import os
from datetime import timedelta

from airflow.sdk import DAG

from tepui.airflow import TepuiJobOperator, TepuiSparkOperator

DIRECTORY = os.environ["SCENARIO_DIRECTORY"]
DEFAULTS = {"retry_delay": timedelta(0), "poll_interval": 0.5}
SPARK = {
    "spark": {"executors": 1, "executor_memory": "512m", "driver_memory": "512m"},
    "conf": {"spark.ui.enabled": False, "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1"},
}


def job(key, command):
    script = f'echo "$TEPUI_JOB_NAME" >> {key}.starts; echo "started $TEPUI_JOB_NAME"; {command}'
    return {"command": script, "working_dir": DIRECTORY}


def gated(key):
    return job(key, f"until [ -e {key}.gate ]; do sleep 0.2; done")


with DAG("results", default_args=DEFAULTS):
    TepuiJobOperator(task_id="good", job=job("good", "echo day={{ run_id }}; printf 'no line break' >&2"))
    TepuiJobOperator(task_id="bad", job=job("bad", "exit 3"), retries=1)
    TepuiJobOperator(task_id="invalid", job={"comand": "true"}, retries=1)
    TepuiJobOperator(task_id="slow", job=gated("slow"), execution_timeout=timedelta(seconds=15))

with DAG("killed", default_args=DEFAULTS):
    TepuiJobOperator.partial(task_id="mapped", retries=1).expand(job=[gated("sigkill"), gated("sigterm")])

with DAG("cleared", default_args=DEFAULTS):
    TepuiJobOperator(task_id="work", job=gated("cleared"), retries=1)

with DAG("edited", default_args=DEFAULTS):
    is_edited = os.path.exists(f"{DIRECTORY}/edited.gate")
    TepuiJobOperator(task_id="work", job=job("edited", "true"), retries=1 if is_edited else 2)

with DAG("spark", default_args=DEFAULTS):
    TepuiSparkOperator(task_id="good", application="application.py", arguments=[DIRECTORY], retries=1, **SPARK)
    TepuiSparkOperator(task_id="bad", application="application.py", **SPARK)
