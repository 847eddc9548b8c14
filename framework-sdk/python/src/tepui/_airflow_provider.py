"""The package's description for Airflow, which loads it while it starts. It therefore imports nothing of Airflow."""

from typing import Any


def get_provider_info() -> dict[str, Any]:
    """Returns the connection types of the package."""
    return {
        "package-name": "tepui",
        "name": "Tepui",
        "description": "Batch jobs and Spark applications on a Tepui cluster",
        "connection-types": [
            {"connection-type": "tepui", "hook-class-name": "tepui.airflow.TepuiHook", "hook-name": "Tepui"}
        ],
    }
