"""Exports a client's statistics through `prometheus_client`, which this module needs.

from prometheus_client import REGISTRY
import mneme.prometheus

REGISTRY.register(mneme.prometheus.Collector(client))
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Optional

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from mneme.client import Client
from mneme.errors import MnemeError

__all__ = ["Collector"]

#: From 1 us to 4 s. Each is also the end of one of the client's own buckets.
_BOUNDS_NS = [1024 << 2 * step for step in range(12)]

_OF_CALLS = {
    "keys": "Keys of pulls and pushes",
    "missing_keys": "Keys of pulls that had no row",
    "failures": "Calls that failed",
    "slow_calls": "Calls that took longer than slow_after, or missed their deadline",
}

_OF_NODES = {
    "retries": "Requests that were repeated",
    "quic_requests": "Pull and push requests that went over QUIC",
    "slow_calls": "Slow calls that waited longest for the node",
}


class Collector:
    """The metrics `mneme_client_*` of one client. `labels` are added to all of them.

    A closed client has no metrics. Each process counts its own calls.
    """

    def __init__(self, client: Client, labels: Optional[Mapping[str, str]] = None) -> None:
        self._client = client
        self._labels = dict(labels or {})

    def collect(self) -> Iterator[Metric]:
        """The metrics, for a registry."""
        try:
            stats = self._client.stats()
        except MnemeError:
            return
        yield from self._of_tables(stats["tables"])
        yield from self._of_nodes(stats["nodes"])

    def _family(self, kind: Any, name: str, about: str, *labels: str) -> Any:
        return kind(f"mneme_client_{name}", about, labels=[*self._labels, *labels])

    def _of_tables(self, tables: Mapping[str, Any]) -> Iterator[Metric]:
        own = list(self._labels.values())
        calls = [
            ([*own, name, operation], table[key])
            for name, table in tables.items()
            for operation, key in (("pull", "pulls"), ("push", "pushes"))
        ]
        for key, about in _OF_CALLS.items():
            counter = self._family(CounterMetricFamily, key, about, "table", "op")
            for labels, counts in calls:
                counter.add_metric(labels, counts[key])
            yield counter
        latency = self._family(HistogramMetricFamily, "call_seconds", "Latency", "table", "op")
        for labels, counts in calls:
            buckets = [
                (str(bound / 1e9), sum(n for end, n in counts["latencies_ns"] if end <= bound))
                for bound in _BOUNDS_NS
            ]
            latency.add_metric(labels, [*buckets, ("+Inf", counts["calls"])], counts["seconds"])
        yield latency
        versions = self._family(GaugeMetricFamily, "version", "The version that is read", "table")
        for name, table in tables.items():
            if table["version"] is not None:
                versions.add_metric([*own, name], table["version"])
        yield versions

    def _of_nodes(self, nodes: Mapping[str, Any]) -> Iterator[Metric]:
        own = list(self._labels.values())
        for key, about in _OF_NODES.items():
            counter = self._family(CounterMetricFamily, f"node_{key}", about, "node")
            for name, node in nodes.items():
                counter.add_metric([*own, name], node[key])
            yield counter
