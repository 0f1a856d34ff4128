"""The console in headless Chromium, and `mneme top` in tmux, against a cluster under load.

Screenshots of every page, wide and narrow, light and dark, stay in pytest's temporary directory.
"""

from __future__ import annotations

import re
import shutil
import signal
import time
from collections.abc import Iterator
from typing import Any

import mneme
import pytest
from playwright.sync_api import Browser, Page, Route, expect, sync_playwright
from shop import HOSTILE_ID, Shop
from support import MNEME, Processes, get, get_json, run, wait_for

WIDE, NARROW = {"width": 1280, "height": 800}, {"width": 360, "height": 800}
expect.set_options(timeout=20_000)


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with Processes(tmp_path_factory.mktemp("shop")) as processes:
        yield Shop(processes)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    chromium = shutil.which("chromium")
    assert chromium, "these tests need chromium on the PATH"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium)


@pytest.fixture
def page(browser: Browser, shop: Shop) -> Iterator[Page]:
    """The first page. No script may fail, break the page's policy, or ask another server."""
    with browser.new_context(viewport=WIDE) as context:
        page, faults, origin = context.new_page(), [], shop.url.split("/?")[0]
        page.on("pageerror", lambda error: faults.append(error))
        page.on("console", lambda said: "Policy" in said.text and faults.append(said.text))
        page.on("request", lambda asked: asked.url.startswith(origin) or faults.append(asked.url))
        page.goto(shop.url)
        yield page
        assert faults == []


def api(shop: Shop, path: str) -> Any:
    return get_json(shop.url.replace("/?", f"/api/{path}?"))


def id_of(shop: Shop, label: str) -> int:
    [table] = [table for table in api(shop, "tables")["tables"] if table["label"] == label]
    return table["id"]


def photograph(page: Page, shop: Shop, name: str) -> None:
    expect(page.get_by_text("Loading…")).to_have_count(0)
    for size, scheme in ((NARROW, "dark"), (WIDE, "dark"), (NARROW, "light"), (WIDE, "light")):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=shop.folder / f"{name}-{size['width']}-{scheme}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"], name


def test_nothing_is_answered_without_the_token(shop: Shop) -> None:
    origin = shop.url.split("/?")[0]
    for path in ("/", "/main.js", "/api/overview", "/?token=", "/api/tables?token=" + "0" * 32):
        assert get(origin + path)[0] == 403, path


def test_a_bundle_shows_its_labels_and_tables(page: Page, shop: Shop) -> None:
    with mneme.connect(shop.config) as client:
        with client.begin_bundle("ranker", number=7, note=HOSTILE_ID, label="live") as new:
            client.create_table(f"{new.prefix}.users", dim=2)
        page.keyboard.press("7")
        page.get_by_role("link", name="ranker").click()
        for text in ("Version 7", "live", "ranker.7.users", HOSTILE_ID):
            expect(page.get_by_text(text, exact=True)).to_be_visible()
        photograph(page, shop, "bundle")
        client.label_bundle("ranker", "live", None)
        client.drop_bundle("ranker", "all")


def test_every_page_shows_the_cluster(page: Page, shop: Shop) -> None:
    expect(page.get_by_text("Nothing is wrong.")).to_be_visible()
    items = id_of(shop, "items")
    for name, address, texts in (
        ("cluster", "", ["node-4", "Member 3", "DRAM", "ngrams"]),
        ("tables", "tables", ["search/queries", "sealed"]),
        ("table", f"tables/{items}", ["backups@step-1000", "trainer", "adagrad", "in-place"]),
        ("traffic", "traffic?by=path", ["in-place", "quic", "tcp"]),
        ("tenants", "tenants", ["search", "1 of 4", "of 1 MiB"]),
        ("clients", "clients", ["admin", "items", "node-4", "in-place"]),
        ("key", f"key/{items}?key=7", ["found", "chosen", "primary"]),
    ):
        page.goto(f"{shop.url}#/{address}")
        for text in texts:
            expect(page.locator("main")).to_contain_text(text)
        photograph(page, shop, name)


@pytest.fixture
def cache(shop: Shop) -> Iterator[None]:
    """A full cache, in which three of four lookups have hit."""
    with mneme.connect(shop.config, deadline="60s") as client:
        cache = client.create_cache("kv", "2MiB", {"model": HOSTILE_ID}, shards=1)
        cache.put([str(number) for number in range(40)], [b"value"] * 40)
        cache.exists(["0", "1", "2", "39"])
        yield
        client.drop("kv")


def test_a_cache_is_shown_as_a_cache(page: Page, shop: Shop, cache: None) -> None:
    page.goto(f"{shop.url}#/tables")
    expect(page.locator("main")).to_contain_text("100.0% full, 75.0% hits, 8 evictions")
    photograph(page, shop, "tables-with-cache")
    page.get_by_role("link", name="kv").click()
    for text in ("2 MiB of 2 MiB", "3 of 4 lookups", "for 40 puts", HOSTILE_ID):
        expect(page.locator("main")).to_contain_text(text)
    expect(page.locator("main")).not_to_contain_text("Snapshots")
    photograph(page, shop, "cache")


def test_an_id_with_markup_stays_text(page: Page, shop: Shop) -> None:
    page.goto(f"{shop.url}#/key/{id_of(shop, 'search/queries')}")
    for typed, shown in ((HOSTILE_ID, HOSTILE_ID), ("\u202egnp.exe", r"\u{202e}gnp.exe")):
        page.get_by_label("Key").fill(typed)
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", name="Row of")).to_have_text(f"Row of {shown}")
        expect(page.get_by_text("found", exact=True)).to_be_visible()
        assert page.locator("main script, main img").count() == 0
    assert page.evaluate("window.hacked") is None


def test_the_keyboard_reaches_a_shard_and_keeps_its_focus(page: Page) -> None:
    expect(page.get_by_text("Nodes alive")).to_be_visible()
    page.keyboard.press("2")
    expect(page.get_by_text("4 tables")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("user", delay=400)
    expect(page.get_by_text("1 table", exact=True)).to_be_visible()
    while page.evaluate("document.activeElement.textContent") != "users":
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator(".shards")).to_be_visible()
    for key in ("Tab", "Tab", "Tab", "ArrowRight", "ArrowRight"):
        page.keyboard.press(key)
    expect(page.get_by_text(re.compile("Shard 1: .* primary on node"))).to_be_visible()


def test_a_large_cluster_is_drawn_quickly(page: Page, shop: Shop) -> None:
    """The answers of the small cluster are enlarged to 200 nodes and 4096 shards of 3 copies."""

    def enlarge(route: Route) -> None:
        answer = route.fetch().json()
        answer["nodes"] = [{**answer["nodes"][0], "name": f"node-{n}"} for n in range(200)]
        if "shards" in answer:
            roles = list(enumerate(("primary", "backup", "backup")))
            answer["shards"] = [
                {
                    "rows_per_s": n * n % 997,
                    "copies": [[(n + 67 * at) % 200, role] for at, role in roles],
                }
                for n in range(4096)
            ]
        route.fulfill(json=answer)

    page.route(re.compile("/api/overview|/shards"), enlarge)
    draw = """async () => {
        const [{ redraw }, began] = [await import("./api.js"), performance.now()];
        redraw();
        await new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
        return performance.now() - began;
    }"""
    for name, address, parts in (
        ("nodes", "?nodes=all", "td .meter"),
        ("shards", f"tables/{id_of(shop, 'items')}", ".shards svg"),
    ):
        page.goto(f"{shop.url}#/{address}")
        expect(page.locator(parts)).to_have_count(200)
        assert min(page.evaluate(draw) for _ in range(5)) < 300, address
        page.screenshot(path=shop.folder / f"large-{name}.png")
    page.unroute_all(behavior="ignoreErrors")


class Dev:
    """A `mneme dev` with a console on a port that stays, and a page that shows it."""

    def __init__(self, processes: Processes, page: Page) -> None:
        self.processes, self.page, self.data = processes, page, processes.folder / "data"
        self.url = self.start("127.0.0.1:0")
        page.goto(self.url)
        expect(page.get_by_text("Nothing is wrong.")).to_be_visible()

    def start(self, console: str) -> str:
        options = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--console", console]
        self.process = self.processes.start("dev", MNEME, "dev", "--data", self.data, *options)
        return self.process.line("console ")

    def mneme(self, line: str) -> str:
        return run(MNEME, *line.split(), "--config", self.data / "client.toml")

    def shows(self, address: str, *texts: str) -> None:
        self.page.goto(f"{self.url}#/{address}")
        for text in texts:
            expect(self.page.locator("main")).to_contain_text(text)


@pytest.fixture
def dev(browser: Browser, processes: Processes) -> Iterator[Dev]:
    with browser.new_context(viewport=WIDE) as context:
        yield Dev(processes, context.new_page())


def test_a_page_says_that_dev_is_down_and_returns_after_its_restart(dev: Dev) -> None:
    dev.process.stop(signal.SIGTERM)
    for address in "", "tables", "traffic":
        dev.shows(address, "the cluster may be down", "mneme dev")
        for text in "Nothing is wrong", "Failed to fetch":
            expect(dev.page.locator("main")).not_to_contain_text(text)
    assert dev.start(dev.url.split("/")[2]) == dev.url
    dev.shows("", "Nothing is wrong.")
    dev.page.reload()
    dev.shows("", "Nothing is wrong.")


def test_an_empty_or_drained_cluster_names_the_command_that_helps(dev: Dev) -> None:
    dev.shows("tables", "There are no tables yet.")
    create = dev.page.locator("main code").inner_text()
    dev.mneme("node drain node-1")
    dev.shows("", "mneme node undrain node-1", "Node node-1 is being drained.")
    dev.mneme("node undrain node-1")
    dev.shows("", "Nothing is wrong.", "Node node-1 takes shards again.")
    dev.mneme(create.removeprefix("mneme "))


def test_a_signed_key_is_shown_with_the_time_of_its_reading(dev: Dev) -> None:
    dev.mneme("table create t --kind hashed --dtype f32 --dim 1 --signed-keys")
    dev.mneme("push t --mode assign --keys=-5 --values [[0.25]]")
    assert "-5 " in dev.mneme("table scan t")
    dev.shows("key", "Choose")
    dev.page.get_by_role("link", name="t", exact=True).click()
    dev.page.get_by_role("link", name="-5").click()
    for text in "found", "0.25", "Read at ":
        expect(dev.page.locator("main")).to_contain_text(text)


def test_pushes_are_charted_beside_six_busier_tables(dev: Dev) -> None:
    dev.shows("traffic", "Rows pushed per second")
    pushes = dev.page.locator(".card", has_text="Rows pushed per second")
    with mneme.connect(dev.data / "client.toml", path="tcp") as client:
        written, *read = (client.create_table(f"t{n}", dim=1) for n in range(7))

        def is_charted() -> bool:
            for table in read:
                table.pull(range(1000))
            written.push([1], [[1.0]], "assign")
            return "busiest of 7" in dev.page.inner_text("main") and "t0" in pushes.inner_text()

        wait_for("the pushes", is_charted, 30)


def test_a_rollback_is_an_event_and_the_focus_stays_on_its_table(dev: Dev) -> None:
    with mneme.connect(dev.data / "client.toml") as client:
        for number in 1, 2:
            with client.begin_bundle("ranker", number=number, label="live") as new:
                client.create_table(f"{new.prefix}.users", dim=2)
        dev.shows("", "ranker@previous names version 1.")
        dev.mneme("bundle rollback ranker")
        dev.shows("", "ranker@live moved from version 2 to 1.")
        dev.shows("tables", "ranker.2.users")
        dev.page.get_by_role("link", name="ranker.2.users").focus()
        client.create_table("above", dim=1)
        expect(dev.page.get_by_role("link", name="above")).to_be_visible()
        expect(dev.page.get_by_role("link", name="ranker.2.users")).to_be_focused()


def test_top_shows_reads_in_place_and_gives_the_terminal_back(shop: Shop, cache: None) -> None:
    tmux = ["tmux", "-S", shop.folder / "tmux"]
    line = f"{MNEME} top --config {shop.config}; echo ended with $?; read line"
    run(*tmux, "new-session", "-d", "-x", "110", "-y", "30", line)
    try:
        for key, pattern in (
            ("1", r"ngrams +sealed +[\d.]+k"),
            ("3", "in-place"),
            ("2", "node-4 +alive"),
            ("5", r"kv +100.0% +75.0% +32 +1 +3 +40 +8"),
            ("6", r"items.* at node-\d"),
            ("q", "ended with 0"),
        ):
            run(*tmux, "send-keys", key)
            screen = wait_for(
                pattern, lambda p=pattern: re.search(p, run(*tmux, "capture-pane", "-p")), 30
            )
            (shop.folder / f"top-{key}.txt").write_text(screen.string)
    finally:
        run(*tmux, "kill-server")


def test_a_killed_node_is_shown_within_5_s_and_then_its_repair(page: Page, shop: Shop) -> None:
    shop.mneme("cluster set --repair-after 3s --copy-bandwidth 1MiB")
    expect(page.get_by_text("Nothing is wrong.")).to_be_visible()
    shop.nodes["node-2"].stop()
    killed = time.monotonic()
    expect(page.get_by_text("Node node-2 is dead.")).to_be_visible()
    assert time.monotonic() - killed < 5
    expect(
        page.get_by_text("Table search/queries has 1 shard that no node serves.")
    ).to_be_visible()
    expect(page.get_by_text("The repair is under way.")).to_be_visible()
    expect(page.get_by_text(re.compile(r"[1-9]\d % · \d+ shards?")).first).to_be_visible()
    photograph(page, shop, "repair")
    shop.mneme("cluster set --copy-bandwidth 256MiB")
    expect(page.get_by_text(re.compile("items.* repaired"))).to_be_visible(timeout=60_000)
    shop.start_node(2)
    expect(page.get_by_text("Nothing is wrong.")).to_be_visible(timeout=60_000)

    for member in shop.members[1:]:
        member.stop()
    expect(page.get_by_role("alert")).to_contain_text("The catalogue does not answer.")
    photograph(page, shop, "no-catalogue")
