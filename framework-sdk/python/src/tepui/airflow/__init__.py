"""Airflow 3 operators for a batch job and a Spark application, and the connection type `tepui`."""

from ._hook import TepuiHook
from ._operators import TepuiJobOperator, TepuiSparkOperator

__all__ = ["TepuiHook", "TepuiJobOperator", "TepuiSparkOperator"]
