"""The README, the tutorial and the guides work when a reader follows them from top to bottom."""

from __future__ import annotations

import dataclasses
import json
import pathlib
import re
import socket
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from pages import ROOT, Block, Terminal, blocks, shows


@pytest.fixture
def terminal(tmp_path: pathlib.Path) -> Iterator[Terminal]:
    opened = Terminal(tmp_path)
    yield opened
    opened.close()


def check_installation(block: Block) -> None:
    """Release builds take too long for a test, so this checks that what the lines name exists."""
    makefile = (ROOT / "Makefile").read_text()
    for words in block.commands():
        if words[0] == "make":
            assert f"\n{words[1]}:" in makefile, f"{block.place}: no target {words[1]}"
        elif words[:2] == ["pip", "install"]:
            assert (ROOT / words[2] / "pyproject.toml").is_file(), block.place
        else:
            assert words[0] == "export", f"{block.place}: {words} installs nothing"


def follow(terminal: Terminal, block: Block) -> None:
    if block.directive == "install":
        check_installation(block)
    elif block.directive != "demo" and not block.directive.startswith("needs "):
        terminal.follow(block)


def test_the_readme_installs_what_exists() -> None:
    """Its only other block needs torch, so `python/tests/torch/test_readme.py` runs it."""
    installation, _ = blocks("README.md")
    check_installation(installation)


@pytest.mark.parametrize("page", ["docs/tutorial.md", "docs/serving.md"])
def test_a_newcomer_can_follow(terminal: Terminal, page: str) -> None:
    for block in blocks(page):
        assert not block.directive.startswith("needs "), f"{block.place} must be run"
        follow(terminal, block)


@pytest.mark.parametrize(
    "page",
    [
        "bundles",
        "tables",
        "versions",
        "retention",
        "quantization",
        "disk",
        "files",
        "engram",
        "snapshots",
        "caches",
        "views",
        "tenants",
        "bulk",
    ],
)
def test_the_examples_of_a_guide_run_in_order(terminal: Terminal, page: str) -> None:
    page = f"docs/{page}.md"
    terminal.start("mneme dev", page)
    for block in blocks(page):
        follow(terminal, block)


def text(page: str) -> str:
    return (ROOT / page).read_text()


def test_the_demo_prints_what_its_page_shows(terminal: Terminal) -> None:
    """A small tensor stands in for the download."""
    rows = np.arange(2000 * 384, dtype="<f4").reshape(2000, 384)
    header = {"w": {"dtype": "F32", "shape": rows.shape, "data_offsets": [0, rows.nbytes]}}
    encoded = json.dumps(header).encode()
    contents = len(encoded).to_bytes(8, "little") + encoded + rows.tobytes()
    (terminal.directory / "model.safetensors").write_bytes(contents)
    (block,) = (block for block in blocks("docs/install.md") if block.directive == "demo")
    printed = terminal.run("mneme demo --table model.safetensors --tensor w", block.place)
    assert shows(f"...{block.code}...", printed, numbers_vary=True), printed


def free_port() -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def start_service(terminal: Terminal, words: list[str], host: str, place: str) -> None:
    """Does what `sudo` and systemd would do on a host whose /etc/mneme is the folder `host`."""
    by_hand = words[:3] == ["sudo", "-u", "mneme"]
    if by_hand:
        command = " ".join(words[3:])
    else:
        assert words[:-1] == ["sudo", "systemctl", "enable", "--now"], f"{place}: {words}"
        (command,) = re.findall(r"^ExecStart=(.*)", text(f"deploy/{words[-1]}.service"), re.M)
    terminal.start(command.replace("/usr/local/bin/", "").replace("/etc/mneme", host), place)
    if by_hand:
        terminal.interrupt()


def test_three_hosts_can_be_set_up(terminal: Terminal) -> None:
    """Each host is a loopback address and a folder. Copying files to real hosts is left out."""
    replacements = {
        r"127\.0\.0\.1:748\d": "127.0.0.1:0",
        r"host(\d|\$n)\.example\.com": r"127.0.0.\1",
        r"0\.0\.0\.0": "127.0.0.$n",
        ":7400": f":{free_port()}",
        ":7401": f":{free_port()}",
        "/etc/mneme": "host$n",
        "/var/lib/mneme": "host$n/data",
    }

    def on_loopback(shown: str) -> str:
        for pattern, replacement in replacements.items():
            shown = re.sub(pattern, replacement, shown)
        return shown

    for block in blocks("docs/deployment.md"):
        if block.directive.startswith("on "):
            for host in block.directive.split()[1:]:
                for words in block.commands():
                    start_service(terminal, words, host, block.place)
        else:
            output = block.output and on_loopback(block.output)
            local = dataclasses.replace(block, code=on_loopback(block.code), output=output)
            follow(terminal, local)


TWO_TENANTS = """
mneme tenant create red --max-bytes 64MiB --admin red/ann
mneme tenant create blue --max-tables 5 --rows-per-s 100000
mneme table create red/items --kind hashed --dtype f32 --dim 2 --optimizer adam --replicas 2
mneme table create blue/items --kind dense --rows 9 --dtype f32 --dim 2 --optimizer adagrad
mneme table create blue/live --kind hashed --dtype f16 --dim 2 --replicas 3
mneme push red/items --mode gradient --keys 1,2,3 --values '[[1,2],[3,4],[5,6]]'
mneme push blue/items --mode gradient --keys 2,8 --values '[[7,8],[9,1]]'
mneme push blue/live --mode assign --keys 5,6 --values '[[2,3],[4,5]]'
mneme table seal blue/live
mneme table set blue/live --protect
mneme grant red/items tenant:blue read
mneme grant blue/live blue/bob write
mneme cache create blue/hot --bytes 8MiB
mneme cert revoke eve
mneme cluster set --repair-after 77s
"""


def all_that_a_cluster_holds(terminal: Terminal) -> dict[str, object]:
    def printed(command: str) -> Any:
        return json.loads(terminal.run(f"mneme {command} --json", command))

    found: dict[str, object] = {
        "tenants": [{**tenant, "used": None} for tenant in printed("tenant list")["tenants"]],
        "repositories": [(r["name"], r["grants"]) for r in printed("repository list")],
        "revoked": printed("cert revoked"),
        "settings": printed("cluster show")["repair_after_s"],
    }
    for table in ("red/items", "blue/items", "blue/live"):
        described = printed(f"table describe {table}")
        kept = ("state", "rows", "replicas", "protected", "optimizer", "row_seed", "grants")
        found[table] = {key: described[key] for key in kept}
        printed(f"export {table} rows.npz {'' if table == 'blue/live' else '--state'}")
        with np.load(terminal.directory / "rows.npz") as arrays:
            order = np.argsort(arrays["keys"]) if "keys" in arrays else slice(None)
            by_row = (name for name in arrays if len(arrays[name]) == described["rows"])
            found[f"rows of {table}"] = {name: arrays[name][order].tobytes() for name in by_row}
    return found


def test_a_destroyed_cluster_comes_back_from_its_backups(terminal: Terminal) -> None:
    """The last backup is that of the systemd unit. The repository then gets another path."""

    def follow_with(repository: str, steps: list[Block]) -> None:
        for block in steps:
            code = block.code.replace("/mnt/backups", f"$PWD/{repository}")
            follow(terminal, dataclasses.replace(block, code=code))

    first, *others = blocks("docs/backups.md")
    terminal.start("mneme dev --nodes 3 --data old", first.place)
    terminal.run(f"{TWO_TENANTS}mkdir first", "the old cluster")
    follow_with("first", [first])
    unit = dict(re.findall(r"^(\w+)=(.*)", text("deploy/mneme-backup.service"), re.M))
    command = unit["ExecStart"].replace("/usr/local/bin/", "").replace("/etc/mneme-backup", "old")
    later = "mneme push red/items --mode gradient --keys 3,4 --values '[[1,1],[2,2]]'"
    grant = "mneme repository grant backups red/ann read"
    terminal.run(f"{later}\n{grant}\n{unit['Environment']}\n{command}", "the unit")
    before = all_that_a_cluster_holds(terminal)
    assert len(before["rows of red/items"]) > 3, "it lacks the optimizer's state"

    terminal.close()
    terminal.run("rm -r old && mv first moved", "the disaster")
    terminal.start("mneme dev --nodes 3 --data new", first.place)
    # The job of the new cluster runs too early.
    early = "mneme snapshot create --all --to backups --keep 1"
    terminal.run(f"mneme repository add backups $PWD/moved && {early}", "the new cluster")
    follow_with("moved", others)
    assert all_that_a_cluster_holds(terminal) == before


def test_output_that_differs_from_the_page_is_noticed() -> None:
    assert shows("a  1\n...\nc", "a 1\nb\nc\n")
    assert not shows("a 1\n...\nc", "a 2\nb\nc\n")
    assert not shows("a 1", "a 1\nb")
    assert shows("port 7400", "port 39211", numbers_vary=True)
    assert not shows("port 7400", "host 7400", numbers_vary=True)
