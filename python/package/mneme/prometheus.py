"""Exports a client's statistics through `prometheus_client`, which this module needs.

from prometheus_client import REGISTRY
import mneme.prometheus

REGISTRY.register(mneme.prometheus.Collector(client))
"""

from __future__ import annotations

import collections
import contextlib
import os
import re
import threading
from collections.abc import Iterator, Mapping
from typing import Any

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

#: The seconds for which a scrape waits to hear which tables were dropped. A later answer counts for
#: the next scrape.
_CATALOGUE_WAIT_S = 0.25

_OF_CALLS = {
    "calls": "Pulls and pushes that have ended",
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

_OF_BUNDLES = {
    "version": "The number of the version that is served",
    "fault": "1 while it cannot follow its label",
}


class Collector:
    """The metrics `mneme_client_*` of one client. `labels` are added to all of them.

    Each process counts its own calls, so where several workers share a port, give `by_process=True`
    for the label `pid`. With `by_bundle=True` the tables of a bundle that the client has opened
    count together over its versions, under the label `bundle` and their short names as `table`.

    A closed client has no metrics, and neither has a table that was dropped.
    """

    def __init__(
        self,
        client: Client,
        labels: Mapping[str, str] | None = None,
        *,
        by_process: bool = False,
        by_bundle: bool = False,
    ) -> None:
        self._client, self._labels = client, dict(labels or {})
        self._by_process = by_process
        self._of_table = ["bundle", "table"] if by_bundle else ["table"]
        self._process = 0

    def _begin(self) -> None:
        """A forked child counts from zero."""
        self._process = os.getpid()
        self._labels |= {"pid": str(self._process)} if self._by_process else {}
        self._lock = threading.Lock()
        self._asking: threading.Thread | None = None
        self._dropped: set[str] = set()
        #: The counts of the last scrape by table and operation, and the sums of their increases by
        #: labels. A sum must not fall when the client forgets an old version.
        self._last: dict[tuple[str, str], collections.Counter[Any]] = {}
        self._sums: dict[tuple[str, ...], collections.Counter[Any]] = {}

    def collect(self) -> Iterator[Metric]:
        """The metrics, for a registry."""
        if self._process != os.getpid():
            self._begin()
        with self._lock:
            try:
                self._ask_for_dropped()
                stats = self._client.stats()
            except MnemeError:
                return
            found = [*self._of_tables(stats["tables"]), *self._of_nodes(stats["nodes"])]
        yield from found
        yield from self._of_bundles()

    def _ask_for_dropped(self) -> None:
        def ask() -> None:
            with contextlib.suppress(MnemeError):
                self._dropped = set(self._client._link.dropped_tables())

        if self._asking is None or not self._asking.is_alive():
            self._asking = threading.Thread(target=ask, name="mneme-metrics", daemon=True)
            self._asking.start()
            self._asking.join(_CATALOGUE_WAIT_S)

    def _family(self, kind: Any, name: str, about: str, labels: Any, samples: Any) -> Any:
        added = {label: own for label, own in self._labels.items() if label not in labels}
        family = kind(f"mneme_client_{name}", about, labels=[*added, *labels])
        for values, *sample in samples:
            family.add_metric([*added.values(), *values], *sample)
        return family

    def _series(self, table: str) -> tuple[str, ...]:
        if "bundle" not in self._of_table:
            return (table,)
        found = re.fullmatch(r"([^.]+)\.\d+\.(.+)", table)
        opened = (own.rpartition("/")[2] for own in self._client._bundles.copy())
        return found.groups() if found and found[1].rpartition("/")[2] in opened else ("", table)

    def _of_tables(self, tables: Mapping[str, Any]) -> Iterator[Metric]:
        now = {
            (name, operation): _counts(table[key])
            for name, table in tables.items()
            for operation, key in (("pull", "pulls"), ("push", "pushes"))
        }
        sums = {}
        for (name, operation), counts in now.items():
            series = (*self._series(name), operation)
            total = self._sums.setdefault(series, collections.Counter())
            total += counts - self._last.get((name, operation), collections.Counter())
            if name not in self._dropped:
                sums[series] = total
        self._last, self._sums = now, sums

        labels = [*self._of_table, "op"]
        for key, about in _OF_CALLS.items():
            samples: Any = ((series, own[key]) for series, own in sums.items())
            yield self._family(CounterMetricFamily, key, about, labels, samples)
        bounds = {str(bound / 1e9): bound for bound in _BOUNDS_NS} | {"+Inf": "timed"}
        samples = (
            (series, [(bound, own[key]) for bound, key in bounds.items()], own["seconds"])
            for series, own in sums.items()
        )
        yield self._family(
            HistogramMetricFamily, "call_seconds", "The latency of calls", labels, samples
        )
        versions = {
            self._series(name): own["version"] for name, own in tables.items() if own["version"]
        }
        about = "The sealed version of the table that is read"
        yield self._family(GaugeMetricFamily, "version", about, self._of_table, versions.items())

    def _of_nodes(self, nodes: Mapping[str, Any]) -> Iterator[Metric]:
        for key, about in _OF_NODES.items():
            samples = (([name], node[key]) for name, node in nodes.items())
            yield self._family(CounterMetricFamily, f"node_{key}", about, ["node"], samples)

    def _of_bundles(self) -> Iterator[Metric]:
        """Of several readers of one label, one that has a fault is shown."""
        found = []
        for bundle, readers in self._client._bundles.copy().items():
            for reader in filter(None, (own() for own in readers.copy())):
                with contextlib.suppress(MnemeError):
                    label, number, has_fault = reader._state()
                    found.append((int(has_fault), (bundle, label), number))
        shown = {series: {"version": number, "fault": has} for has, series, number in sorted(found)}
        for key, about in _OF_BUNDLES.items():
            samples = ((series, own[key]) for series, own in shown.items())
            labels = ["bundle", "label"]
            yield self._family(GaugeMetricFamily, f"bundle_{key}", about, labels, samples)


def _counts(calls: Mapping[str, Any]) -> collections.Counter[Any]:
    """The numbers that add up, with the calls up to each bound."""
    latencies = calls["latencies_ns"]
    counts: dict[Any, Any] = {key: calls[key] for key in (*_OF_CALLS, "seconds")}
    counts["timed"] = sum(n for _, n in latencies)
    counts |= {bound: sum(n for end, n in latencies if end <= bound) for bound in _BOUNDS_NS}
    return collections.Counter(counts)
