"""Dask on Tepui: a cluster whose scheduler runs in this process, and whose workers are batch jobs."""

from ._cluster import TepuiCluster

__all__ = ["TepuiCluster"]
