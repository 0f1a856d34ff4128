"""The upkeep of a cluster: repairs, drains, rebalancing and upgrades."""

from __future__ import annotations

import json
import os
from typing import Any

from mneme import _mneme
from mneme.errors import InvalidError


class Cluster:
    """What `mneme node` and `mneme cluster` do; `Client.cluster` is one.

    Changes need a certificate of the role admin. They return at once unless `wait` is set, and the
    cluster carries the moves out while it serves. A wait raises `UnavailableError` with the reason
    if the moves are blocked.
    """

    def __init__(self, link: _mneme.Link) -> None:
        self._client_link = link
        self._link = _mneme.ClusterLink(link)

    def show(self) -> dict[str, Any]:
        """The settings, the versions and the copies that move: as `mneme cluster show --json`."""
        return dict(json.loads(self._link.show(False)))

    def traffic(self) -> dict[str, Any]:
        """Rows per second and latency by table, path, tenant and node: as `mneme top --json`."""
        return dict(json.loads(self._link.traffic()))

    def set(
        self,
        *,
        repair_after: float | None = None,
        copy_bandwidth: int | None = None,
        even_primaries: bool | None = None,
    ) -> None:
        """Changes the settings that are given.

        A node may be away for `repair_after` seconds before its copies are made again on other
        nodes. Each node copies at most `copy_bandwidth` bytes in a second. With `even_primaries`,
        the primaries are evened out after a node has returned.
        """
        for name, value in (("repair_after", repair_after), ("copy_bandwidth", copy_bandwidth)):
            if value is not None and not 0 <= value < 2**53:
                raise InvalidError(f"{name}: {value} is not a number from 0 to 2**53")
        if not isinstance(even_primaries, (bool, type(None))):
            raise TypeError(f"even_primaries: {even_primaries!r} is not True or False")
        repair_after_ms = None if repair_after is None else round(repair_after * 1000)
        self._link.set(repair_after_ms, copy_bandwidth, even_primaries)

    def drain(self, node: str, *, wait: bool = False, force: bool = False) -> None:
        """Moves all copies off a node, and gives it no new ones.

        `wait` also waits for the node's views, as `Client.drop` does. `force` waits for the copies,
        and then makes the views invalid.
        """
        self._link.drain(node, True)
        if wait or force:
            self._link.wait("drain", node)
            _mneme.wait_for_views(self._client_link, node, force, None)

    def undrain(self, node: str) -> None:
        """Ends a drain. Copies that have moved stay where they are."""
        self._link.drain(node, False)

    def rebalance(self, *, dry_run: bool = False, wait: bool = False) -> list[dict[str, Any]]:
        """Evens out the nodes' memory and primaries, and returns the moves as planned at first."""
        status = self._link.show(True) if dry_run else self._link.rebalance(True)
        if wait and not dry_run:
            self._link.wait("rebalance", "")
        return [move for move in json.loads(status)["moves"] if move["cause"] == "rebalance"]

    def cancel_rebalance(self) -> None:
        """Ends a rebalancing. Copies that have moved stay where they are."""
        self._link.rebalance(False)

    def wait(self) -> None:
        """Waits until all repairs and moves have ended."""
        self._link.wait("all", "")

    def stop_obstacles(self, node: str) -> list[dict[str, Any]]:
        """The tables that a stop of this node would leave without service; empty if it can stop.

        A table whose counts are both 0 waits for copies that are returning to another node.
        """
        return [*json.loads(self._link.stop_obstacles(node))]

    def back_up(self, file: str | os.PathLike[str]) -> dict[str, Any]:
        """Writes a backup of the catalogue for `mneme catalogue rebuild --from`, and describes it.

        An existing file is replaced only if it is a backup of this cluster.
        """
        return dict(json.loads(self._link.back_up(os.fspath(file))))

    def finalize(self) -> int:
        """Raises the cluster version to the highest that all processes speak, and returns it."""
        return int(json.loads(self._link.finalize())["cluster_version"])
