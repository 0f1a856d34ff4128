"""Repositories, imports and exports in S3, against moto's server on loopback.

Every process gets the endpoint and credentials, so that no library looks for them elsewhere.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import mneme
import numpy as np
import pytest
from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response


class Server:
    """An S3 server with the bucket `bucket`. It answers with 503 while `fails` says so."""

    def __init__(self) -> None:
        self.fails: Callable[[Request], bool] = lambda _: False
        self.app = create_backend_app("s3")
        self.http = make_server("127.0.0.1", 0, self.answer, threaded=True)
        self.direct = self.app.test_client()
        assert self.direct.put("/bucket").status_code == 200

    def answer(self, environ: dict[str, Any], start: Any) -> Any:
        request = Request(environ)
        if not self.fails(request):
            return self.app(environ, start)
        request.get_data()
        return Response("try later", 503)(environ, start)


@pytest.fixture(scope="module")
def s3() -> Iterator[tuple[Server, mneme.Embedded]]:
    with pytest.MonkeyPatch.context() as patch:
        for variable in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(variable)
        patch.setenv("AWS_ACCESS_KEY_ID", "key")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        patch.setenv("NO_PROXY", "127.0.0.1")
        server = Server()
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.http.port}")
        threading.Thread(target=server.http.serve_forever, daemon=True).start()
        try:
            with mneme.dev(nodes=2, memory="dram:1GiB") as cluster:
                try:
                    cluster.repositories.add("cloud", "s3://bucket/snapshots")
                except mneme.SnapshotError as error:
                    if "built without S3" not in str(error):
                        raise
                    pytest.skip("the module was built without the feature s3")
                yield server, cluster
        finally:
            server.http.shutdown()


def test_snapshots_outlast_failing_requests(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), requests = s3, itertools.count()
    server.fails = lambda _: next(requests) % 5 == 0
    # One file of 12 MiB takes an upload of two parts.
    table = cluster.create_table(name, dim=1024, optimizer="sgd", shards=1, durability="memory")
    table.push(
        range(3000), np.random.default_rng(1).random((3000, 1024), np.float32), mode="assign"
    )
    snapshots = cluster.snapshots("cloud")
    snapshots.create(table, name="a")
    table.delete([7])
    table.push([8], np.ones((1, 1024), np.float32))
    assert snapshots.create(table, name="b", since="a").written_rows == 1
    snapshots.delete("a")
    assert snapshots.verify()["rows"] == 2999
    snapshots.restore(rename=f"{name}-copy", shards=4)
    assert np.array_equal(cluster.table(f"{name}-copy").pull(range(3000)), table.pull(range(3000)))

    server.fails = lambda request: request.method == "PUT" and request.path.endswith(".rows")
    with pytest.raises(mneme.SnapshotError, match=r"was aborted.*\.rows.*503"):
        snapshots.create(table, name="c", since="b")
    assert [found["name"] for found in snapshots.list()] == ["b"]
    server.fails = lambda _: False
    snapshots.delete("b")
    assert b"<Key>snapshots/" not in server.direct.get("/bucket?list-type=2").data


def test_the_catalogue_lies_beside_its_snapshot(s3: tuple[Server, mneme.Embedded]):
    server, cluster = s3
    cluster.repositories.add("nightly", "s3://bucket/nightly")
    snapshots = cluster.snapshots("nightly")
    snapshots.create_all(name="a")
    assert snapshots.create_all(since="latest", keep=1)["pruned"]["removed"] == ["a"]
    assert server.direct.get("/bucket?list-type=2").data.count(b".catalogue</Key>") == 1


def test_import_and_export_take_urls(s3: tuple[Server, mneme.Embedded], name: str):
    _, cluster = s3
    table = cluster.create_table(name, dim=2)
    table.push([3, 9], np.array([[1, 2], [3, 4]], np.float32), mode="assign")
    exported = table.export_file("s3://bucket/files/t.npy")
    assert exported.files == ["s3://bucket/files/t.npy", "s3://bucket/files/t.keys.npy"]
    table.export_file("s3://bucket/parts/0.parquet")
    for copy, path, keys in [("a", *exported.files), ("b", "s3://bucket/parts", None)]:
        imported = cluster.import_file(f"{name}-{copy}", path, keys=keys, create=True)
        assert imported.files[0].startswith(path)
        assert cluster.table(f"{name}-{copy}").pull([9, 3]).tolist() == [[3, 4], [1, 2]]
    with pytest.raises(mneme.FileError, match=r"s3://bucket/none\.npy: there is no such object"):
        cluster.import_file(name, "s3://bucket/none.npy")
    with pytest.raises(mneme.SnapshotError, match="was not added"):
        cluster.repositories.add("other", "s3://no-such-bucket")
