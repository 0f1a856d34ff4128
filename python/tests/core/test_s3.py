"""Repositories, imports and exports in S3, against moto's server on loopback.

Every process gets the endpoint and credentials, so that no library looks for them elsewhere.
"""

from __future__ import annotations

import itertools
import json
import os
import pathlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import mneme
import numpy as np
import pyarrow as pa
import pytest
from moto.server import create_backend_app
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

SOON_S = 60


def refusal(status: int, code: str = "Refused") -> Response:
    return Response(f"<Error><Code>{code}</Code><Token-0>secret</Token-0></Error>", status)


class Server:
    """An S3 server with the bucket `bucket`. `fault` may answer a request in its place."""

    def __init__(self) -> None:
        self.fault: Callable[[Request], Response | None] = lambda _: None
        self.app = create_backend_app("s3")
        self.http = make_server("127.0.0.1", 0, self.answer, threaded=True)
        self.direct = self.app.test_client()
        assert self.direct.put("/bucket").status_code == 200

    def answer(self, environ: dict[str, Any], start: Any) -> Any:
        request = Request(environ)
        answer = self.fault(request)
        if answer is None:
            return self.app(environ, start)
        if not environ.get("is_served"):
            request.get_data()
        return answer(environ, start)

    def serve(self, request: Request) -> Response:
        request.environ["is_served"] = True
        return Response.from_app(self.app, request.environ, buffered=True)

    def has_keys(self, prefix: str) -> bool:
        return f"<Key>{prefix}".encode() in self.direct.get("/bucket?list-type=2").data


@pytest.fixture(scope="module")
def started() -> Iterator[tuple[Server, mneme.Embedded]]:
    with pytest.MonkeyPatch.context() as patch:
        for variable in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(variable)
        patch.setenv("AWS_ACCESS_KEY_ID", "key")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        patch.setenv("AWS_ENDPOINT_URL_S3", "")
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


@pytest.fixture
def s3(started: tuple[Server, mneme.Embedded]) -> Iterator[tuple[Server, mneme.Embedded]]:
    yield started
    started[0].fault = lambda _: None


def filled(cluster: mneme.Embedded, name: str, mib: int) -> mneme.Table:
    table = cluster.create_table(name, dim=1024, optimizer="sgd", shards=1, durability="memory")
    rows = np.random.default_rng(1).random((256 * mib, 1024), np.float32)
    table.push(range(len(rows)), rows, mode="assign")
    return table


def test_snapshots_outlast_failing_requests(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), attempts, completed, ranges = s3, {}, set(), []

    def fault(request: Request) -> Response | None:
        """Refuses each change at first, and then carries it out and loses the answer."""
        ranges.extend(request.headers.getlist("Range"))
        attempt = next(attempts.setdefault((request.method, request.url), itertools.count()))
        if request.method in ("GET", "HEAD") or "uploads" in request.args:
            return refusal(503) if attempt == 0 else None
        if request.url in completed:
            return refusal(404, "NoSuchUpload")
        if attempt != 1:
            return refusal(409, "ConditionalRequestConflict") if attempt == 0 else None
        server.serve(request)
        if request.method == "POST":
            completed.add(request.url)
        if request.path.endswith(".snapshot"):
            request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        return refusal(500, "InternalError")

    # One file of 12 MiB takes an upload of two parts.
    server.fault, table = fault, filled(cluster, name, 12)
    snapshots = cluster.snapshots("cloud")
    assert snapshots.create(table, name="a").warnings == [] and completed
    table.delete([7])
    table.push([8], np.ones((1, 1024), np.float32))
    assert snapshots.create(table, name="b", since="a").written_rows == 1
    snapshots.delete("a")
    assert snapshots.verify()["rows"] == 3071
    assert any(text.startswith(f"bytes={8 << 20}-") for text in ranges), "reads follow the parts"
    snapshots.restore(rename=f"{name}-copy", shards=4)
    assert np.array_equal(cluster.table(f"{name}-copy").pull(range(3072)), table.pull(range(3072)))

    def refusing(method: str, end: str, answer: Response) -> Callable[[Request], Any]:
        return lambda r: answer if r.method == method and r.path.endswith(end) else None

    server.fault = refusing("PUT", ".rows", refusal(403))
    with pytest.raises(
        mneme.SnapshotError, match=r"^snapshot .* was aborted.*\.rows.*403.*Refused$"
    ):
        snapshots.create(table, name="c", since="b")
    # A server that lists a file and does not find it must not cost a snapshot its rows.
    server.direct.put("/bucket/snapshots/0000000000000001.unfinished", data=b"-")
    for end in (".snapshot", ".unfinished"):
        server.fault = refusing("GET", end, refusal(404, "NoSuchKey"))
        with pytest.raises(mneme.SnapshotError, match=f"{end} is listed, but not found"):
            snapshots.prune(keep=1)
    server.fault = lambda _: None
    snapshots.delete("0000000000000001")
    assert [found["name"] for found in snapshots.list()] == ["b"]
    snapshots.delete("b")
    assert not server.has_keys("snapshots/")


def test_a_snapshot_is_taken_again(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), is_away, is_back, parts = s3, threading.Event(), threading.Event(), []
    table, snapshots = filled(cluster, name, 36), cluster.snapshots("cloud")

    def fault(request: Request) -> Response | None:
        """Is away from the first file on, and then forgets the first upload."""
        if request.path.endswith(".rows") and not is_back.is_set():
            is_away.set()
            return refusal(503)
        parts.extend(request.args.getlist("uploadId"))
        return refusal(404, "NoSuchUpload") if parts and parts[0] in request.url else None

    server.fault = fault
    with ThreadPoolExecutor() as pool:
        taking = pool.submit(snapshots.create, table, name="again")
        assert is_away.wait(SOON_S)
        for first in range(0, 36 * 256, 256):
            table.push(range(first, first + 256), np.ones((256, 1024), np.float32), mode="assign")
        is_back.set()
        waited, forgotten = taking.result(SOON_S).warnings
    assert "pushes were waiting" in waited and "forgotten the upload" in forgotten
    assert snapshots.verify("again")["rows"] == 36 * 256
    snapshots.delete("again")


def test_a_snapshot_is_complete_although_the_answer_to_its_commit_is_lost(
    s3: tuple[Server, mneme.Embedded], name: str
):
    (server, cluster), has_ended = s3, threading.Event()

    def fault(request: Request) -> Response | None:
        if request.method != "PUT" or not request.path.endswith(".snapshot"):
            return None
        answer = server.serve(request)
        has_ended.wait(SOON_S)
        return answer

    server.fault, snapshots = fault, cluster.snapshots("cloud", deadline=3)
    assert snapshots.create(filled(cluster, name, 1), name="late").warnings == []
    has_ended.set()
    cluster.snapshots("cloud").delete("late")


def test_a_late_upload_leaves_no_file(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), has_begun, has_ended, is_removed = s3, *(threading.Event() for _ in range(3))

    def fault(request: Request) -> Response | None:
        if request.method == "PUT" and request.path.endswith(".index"):
            has_begun.set()
            has_ended.wait(SOON_S)
        if request.method != "DELETE" or not request.path.endswith(".index"):
            return None
        answer = server.serve(request)
        is_removed.set()
        return answer

    server.fault = fault
    pending = cluster.snapshots("cloud").begin(filled(cluster, name, 1))
    assert has_begun.wait(SOON_S)
    pending.cancel()
    with pytest.raises(mneme.SnapshotError, match="interrupted"):
        pending.wait()
    has_ended.set()
    assert is_removed.wait(SOON_S) and not server.has_keys("snapshots/")


@pytest.mark.parametrize("fault", [(400, "ExpiredToken"), (403, "SignatureDoesNotMatch")])
def test_the_error_of_a_refused_head_has_the_cause(s3, name: str, fault):
    server, cluster = s3
    server.fault = lambda _: refusal(*fault)
    with pytest.raises(mneme.FileError, match=fault[1]):
        cluster.import_file(name, "s3://bucket/rows.npy", create=True)


def test_a_failed_export_leaves_no_rows_beside_other_keys(s3, name: str):
    server, cluster = s3
    table = cluster.create_table(name, dim=1)
    table.push([1], [[1]], mode="assign")
    table.export_file("s3://bucket/pair/t.npy")

    def fault(request: Request) -> Response | None:
        completes = request.method == "POST" and "uploadId" in request.args
        stores = request.method == "PUT" and "uploadId" not in request.args
        return refusal(403) if request.path.endswith("/t.npy") and (completes or stores) else None

    server.fault = fault
    with pytest.raises(mneme.FileError, match="403"):
        table.export_file("s3://bucket/pair/t.npy")
    assert not server.has_keys("pair/t.npy")


def test_a_failed_export_replaces_no_file(s3, name: str, tmp_path, monkeypatch):
    (server, cluster), left, modes = s3, tmp_path / "mneme-files-left", []
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    left.mkdir()
    os.utime(left, (0, 0))

    def fault(request: Request) -> Response | None:
        modes.extend(folder.stat().st_mode & 0o777 for folder in tmp_path.iterdir())
        return refusal(403) if request.args.get("partNumber") == "2" else None

    server.fault = fault
    with pytest.raises(mneme.FileError, match="403"):
        filled(cluster, name, 9).export_file("s3://bucket/failed.npy")
    assert not server.has_keys("failed") and set(modes) == {0o700} and not left.exists()


def test_many_tables_share_the_memory_for_parts(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), sizes = s3, []
    # A node has memory for four of these parts, and fills any others in files.
    tables = [filled(cluster, f"{name}{at}", 9) for at in range(10)]

    def fault(request: Request) -> None:
        if request.args.get("partNumber") == "1":
            sizes.append(request.content_length)

    server.fault, snapshots = fault, cluster.snapshots("cloud")
    snapshots.create(tables, name="full")
    assert snapshots.create(tables, name="next", since="full").written_rows == 0
    assert (snapshots.verify("next")["rows"], sizes) == (90 * 256, [8 << 20] * 10)
    snapshots.delete("full", "next")


def test_adding_a_repository_tests_its_access(
    s3: tuple[Server, mneme.Embedded], name: str, caplog: Any
):
    (server, cluster), table = s3, s3[1].create_table(name, dim=1)

    def add(fault: Callable[[Request], Any]) -> tuple[bool, str]:
        server.fault = fault
        caplog.clear()
        cluster.repositories.add("tried", "s3://bucket/tried")
        said = "".join(line.getMessage() for line in caplog.records if line.name == "mneme")
        return cluster.repositories.list()[1]["read_only"], said

    is_read_only, said = add(lambda r: refusal(403) if r.method == "PUT" else None)
    assert is_read_only and "cannot write it" in said
    is_read_only, said = add(lambda r: r.environ.pop("HTTP_IF_NONE_MATCH", None) and None)
    assert is_read_only and "If-None-Match" in said
    with pytest.raises(mneme.SnapshotError, match="is read-only"):
        cluster.snapshots("tried").create(table)
    assert add(lambda _: None) == (False, "") and not server.has_keys("tried/")
    is_read_only, said = add(lambda r: refusal(403) if r.method == "DELETE" else None)
    assert not is_read_only and "cannot delete" in said
    cluster.snapshots("tried").create(table)
    assert add(lambda r: refusal(403) if r.method == "PUT" and "/data/" in r.path else None)[0]


def test_an_s3_prefix_is_imported_like_a_folder(s3: tuple[Server, mneme.Embedded], name, tmp_path):
    (server, cluster), table = s3, s3[1].create_table(name, dim=2)
    table.push([3, 9], np.array([[1, 2], [3, 4]], np.float32), mode="assign")
    part, tensors = (
        pathlib.Path(table.export_file(tmp_path / f"t.{end}").files[0]).read_bytes()
        for end in ("parquet", "safetensors")
    )
    raw = {"mneme_rows": 1, "rows": 1, "dtype": "f32", "dim": 2, "values": {"file": "rows.bin"}}
    index = dict.fromkeys(["keys", "values"], "1.safetensors")
    files = {
        "cut/0.parquet": part,
        "cut/1.parquet": b"",
        "marked/": b"",
        "marked/day=1/": b"",
        "marked/day=1/0.parquet": part,
        "running/0.parquet": part,
        "running/_temporary/": b"",
        "lake/day=1/0.parquet": part,
        "lake/_delta_log/0.json": b"{}",
        "ice/data/0.parquet": part,
        "ice/metadata/v1.metadata.json": b"{}",
        "model/1.safetensors": tensors,
        "model/m.safetensors.index.json": json.dumps({"weight_map": index}).encode(),
        "model/x.safetensors.index.json": b'{"weight_map": {"values": "2.safetensors"}}',
        "raw/rows.bin": bytes(8),
        "raw/rows.json": json.dumps(raw).encode(),
        "empty.npy": b"",
    }
    for key, data in files.items():
        (tmp_path / (key + "x")).parent.mkdir(parents=True, exist_ok=True)
        if not key.endswith("/"):
            (tmp_path / key).write_bytes(data)
        server.direct.put(f"/bucket/judged/{key}", data=data, content_type="binary/octet-stream")

    def verdict(root: str, path: str) -> Any:
        try:
            return cluster.import_file(
                f"{name}-new", f"{root}/{path}", create=True, dry_run=True
            ).rows
        except mneme.MnemeError as error:
            return str(error).replace(root, "")

    taken = ["marked", "model/m.safetensors.index.json", "raw/rows.json"]
    refused = [
        "cut",
        "running",
        "lake/day=1",
        "ice/data",
        "model/x.safetensors.index.json",
        "empty.npy",
    ]
    for path in taken + refused:
        local = verdict(str(tmp_path), path)
        assert (local, isinstance(local, int)) == (
            verdict("s3://bucket/judged", path),
            path in taken,
        )


def test_a_download_reads_several_ranges_at_once(s3: tuple[Server, mneme.Embedded], name: str):
    (server, cluster), both = s3, threading.Barrier(2, timeout=SOON_S)
    filled(cluster, name, 9).export_file("s3://bucket/large.npz")

    def fault(request: Request) -> None:
        if "Range" in request.headers:
            both.wait()

    server.fault = fault
    assert cluster.import_file(f"{name}-copy", "s3://bucket/large.npz", create=True).rows == 2304
    assert not both.broken


def test_a_download_goes_on_while_bytes_arrive(s3, name: str, monkeypatch):
    server, cluster = s3
    filled(cluster, name, 1).export_file("s3://bucket/slow.npz")

    def slowly(body: bytes) -> Iterator[bytes]:
        piece = len(body) // 40 + 1
        for at in range(0, len(body), piece):
            time.sleep(0.1)  # the speed of the link
            yield body[at : at + piece]

    def fault(request: Request) -> Response | None:
        if request.method != "GET" or not request.path.endswith("slow.npz"):
            return None
        answer = server.serve(request)
        return Response(slowly(answer.get_data()), answer.status, answer.headers)

    server.fault = fault
    monkeypatch.setenv("AWS_TIMEOUT", "3s")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    assert cluster.import_file(f"{name}-copy", "s3://bucket/slow.npz", create=True).rows == 256


def test_a_url_is_refused_as_a_local_path(s3: tuple[Server, mneme.Embedded]):
    with pytest.raises(mneme.InvalidError, match="place: it is a URL"):
        s3[1].snapshots(pathlib.Path("s3://bucket/checkpoints"))
    with pytest.raises(mneme.InvalidError, match="data: it is a URL"):
        mneme.dev(data="s3://bucket/data")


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


def test_tasks_write_a_version_into_a_bucket(s3: tuple[Server, mneme.Embedded], name: str):
    cluster, frame = s3[1], pa.table({"id": [1, 2], "embedding": [[1.0, 2.0], [3.0, 4.0]]})
    cluster.repositories.add(name, f"s3://bucket/{name}")
    job = cluster.begin_version(name, through=name, like=frame)
    job.commit([job.write(frame, shards=range(job.shards))])
    assert cluster.table(name).pull([2]).tolist() == [[3, 4]]
    assert not cluster.snapshots(name).list()
