"""The image and the compose file under podman. Prometheus answers every query of the dashboard."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import pathlib
import re
import shlex
import shutil
import subprocess
import urllib.parse
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import yaml
from podman import Podman
from support import ROOT, Processes, get, get_json, run, succeeds, wait_for

MONITORING = ROOT / "deploy/monitoring"
SOCKET = pathlib.Path("/run/podman.sock")


class Compose:
    """Docker Compose, with podman as its engine."""

    def __init__(self, processes: Processes) -> None:
        # netavark 1.4 lets the bridge, which serves DNS, change its MAC address with its ports.
        pathlib.Path("/proc/sys/net/ipv4/conf/default/arp_notify").write_text("1")
        processes.start("service", "podman", "system", "service", "--time=0", f"unix://{SOCKET}")
        wait_for("podman's socket", SOCKET.exists)
        self.line = [
            "docker-compose",
            f"--host=unix://{SOCKET}",
            "-f",
            ROOT / "deploy/compose.yaml",
        ]

    def __call__(self, line: str) -> str:
        return run(*self.line, *shlex.split(line), stdin=subprocess.DEVNULL, timeout=300)

    def mneme(self, line: str, options: str = "") -> Any:
        """The JSON of a command, in a container of its own."""
        # With --rm, podman 4.3 loses the exit status.
        return json.loads(self(f"run {options} mneme {line} --json"))

    def up(self, options: str = "") -> None:
        self(f"up --detach --no-build {options}")
        # podman leaves it to systemd to run them.
        for name in (f"mneme-{kind}{at}-1" for kind in ("meta", "node") for at in (1, 2, 3)):
            wait_for(name, functools.partial(succeeds, "podman", "healthcheck", "run", name))


@pytest.fixture(scope="module")
def compose(tmp_path_factory: pytest.TempPathFactory, podman: Podman) -> Iterator[Compose]:
    # conda-forge's Prometheus takes the place of the registry's image.
    services = yaml.safe_load((ROOT / "deploy/compose.yaml").read_text())["services"]
    steps = "COPY prometheus /bin/\nRUN install -d -o nobody /prometheus\nUSER nobody"
    image = services["prometheus"]["image"]
    podman.derive(image, f"FROM {podman.base}\n{steps}", shutil.which("prometheus"))
    with Processes(tmp_path_factory.mktemp("compose")) as processes:
        compose = Compose(processes)
        processes.callback(compose, "down --volumes --remove-orphans")
        processes.callback(lambda: (processes.folder / "compose.log").write_text(compose("logs")))
        compose.up()
        yield compose


def test_the_image_has_the_documented_release_of_rdma_core(podman: Podman) -> None:
    query = ["--entrypoint=dpkg-query", podman.image, "--show", "ibverbs-providers"]
    release = run("podman", "run", "--rm", "--network=none", *query).split()[1].split(".")[0]
    assert f"image has release {release}." in (ROOT / "docs/rdma.md").read_text()


def test_rows_are_read_in_place_after_containers_are_replaced(
    compose: Compose, tmp_path: pathlib.Path
) -> None:
    rows = np.arange(1 << 22, dtype=np.float32).reshape(-1, 16)
    np.save(tmp_path / "rows.npy", rows)
    (tmp_path / "local.toml").write_text(
        'catalogue = ["meta1:7400"]\nidentity = "/etc/mneme/client/identity"\npath = "local"\n'
    )
    run("chmod", "-R", "a+rX", tmp_path)
    files = f"--volume {tmp_path}:/mnt:ro"
    compose.mneme("import loaded /mnt/rows.npy --create --seal --shards 8", files)
    # Without replicas, some of these rows can only come from the node that is replaced.
    assert "node2" in str(compose.mneme("table describe loaded")["placement"])
    keys = range(0, len(rows), len(rows) // 48)
    compose.mneme("table create kept --kind hashed --dtype f32 --dim 2 --replicas 2")
    compose.mneme("push kept --mode assign --keys 7 --values [[1,2]]")
    cluster = compose.mneme("status")["cluster"]

    def check() -> None:
        pull = f"pull loaded --keys {','.join(map(str, keys))} --deadline 30s"
        pulled = compose.mneme(f"{pull} --config /mnt/local.toml", files)["rows"]
        assert [row["values"] for row in pulled] == rows[keys].tolist()
        assert compose.mneme("pull kept --keys 7 --deadline 30s")["rows"][0]["values"] == [1, 2]
        status = compose.mneme("status")
        assert (status["cluster"], len(status["members"]), len(status["nodes"])) == (cluster, 3, 3)

    check()
    before = compose("ps --quiet node2")
    compose("kill node2")
    compose.up("--force-recreate --no-deps node2")
    assert compose("ps --quiet node2") != before
    check()
    compose("down --remove-orphans")
    compose.up()
    check()


def test_the_console_speaks_tls(compose: Compose, tmp_path: pathlib.Path) -> None:
    [*_, url] = wait_for("its URL", lambda: re.findall(r"ready url=(\S+)", compose("logs console")))
    (authority := tmp_path / "crt").write_text(
        compose("exec console cat /etc/mneme/client/console.crt")
    )
    overview = json.loads(get(url.replace("/?", "/api/overview?"), authority)[1])
    assert overview["viewer"]["principal"] == "admin 'admin'"
    assert "token" in get(url.split("?")[0] + "api/overview", authority)[1]


def test_every_query_of_the_dashboard_returns_data(compose: Compose) -> None:
    prometheus = "http://127.0.0.1:9090/api/v1"
    compose.mneme("tenant create red --max-tables 4")
    compose.mneme("table create red/t --kind dense --rows 10000 --dtype f32 --dim 16 --replicas 2")
    with contextlib.ExitStack() as load:
        for what in ("pull red/t --path local", "push red/t --path tcp"):
            bench = f"--entrypoint nice mneme mneme bench {what} --batch 48 --seconds 120"
            load.callback(
                run, "podman", "rm", "--force", "--time=0", compose(f"run --detach {bench}").strip()
            )

        def values(query: str) -> list[float]:
            query = query.replace("$job", "mneme").replace("$__rate_interval", "20s")
            found = get_json(f"{prometheus}/query?{urllib.parse.urlencode({'query': query})}")
            numbers = (float(series["value"][1]) for series in found["data"]["result"])
            return [number for number in numbers if not math.isnan(number)]

        # These rows are read through the socket in the shared directory, and reported.
        in_place = 'sum(rate(mneme_traffic_rows_total{path="in-place"}[20s])) > 0'
        wait_for("rows that were read in place", lambda: values(in_place))
        panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
        for target in (target for panel in panels for target in panel.get("targets", [])):
            wait_for(target["expr"], lambda t=target: values(t["expr"]), within=30)
    [group] = get_json(f"{prometheus}/rules")["data"]["groups"]
    assert [r["name"] for r in group["rules"] if r["health"] == "err"] == []
    # A misspelt metric would make an alert silent for ever.
    known = set(get_json(f"{prometheus}/label/__name__/values")["data"])
    texts = "".join((MONITORING / name).read_text() for name in ("alerts.yml", "dashboard.json"))
    # These have no series while nothing is wrong, published or backed up, so the reference must
    # name them.
    on_faults = {"mneme_refusals_total", "mneme_catalogue_node_problems"}
    of_backups = ("backup_left_out", "backup_age_seconds", "snapshot_age_seconds")
    on_faults |= {f"mneme_catalogue_{name}" for name in (*of_backups, "version_age_seconds")}
    assert set(re.findall(r"\bmneme_\w+", texts)) - known <= on_faults
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    assert all(f"`{name}`" in reference for name in on_faults)


def rules(path: pathlib.Path) -> Any:
    return yaml.safe_load(path.read_text())


def test_each_alert_is_tested_and_has_its_section_in_the_runbook() -> None:
    tests = ROOT / "tests/deploy/alerts_test.yml"
    run("promtool", "test", "rules", tests)
    [group] = rules(MONITORING / "alerts.yml")["groups"]
    names = [rule["alert"] for rule in group["rules"]]
    assert set(names) <= {test["name"] for test in rules(tests)["tests"]}
    assert re.findall(r"^## (\w+)$", (ROOT / "docs/runbook.md").read_text(), re.M) == names
    for rule in group["rules"]:
        assert rule["annotations"]["runbook_url"] == f"docs/runbook.md#{rule['alert'].lower()}"
