"""The generated pages are current, every page is listed, and every link leads somewhere."""

from __future__ import annotations

import ast
import inspect
import pathlib
import re
import runpy
import subprocess
import sys

import mneme
from pages import BUILT, ROOT

PACKAGE = ROOT / "python/package/mneme"
BOOK = runpy.run_path(str(ROOT / "scripts/book_sources.py"))


def test_the_reference_is_current() -> None:
    command = [sys.executable, ROOT / "scripts/reference.py", BUILT / "mneme", "--check"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_reference_has_every_public_name() -> None:
    """A member may stand under its class or a base, as a heading or as an attribute."""
    pages = "".join((ROOT / f"docs/reference/{own}.md").read_text() for own in ("python", "torch"))
    sections = dict(re.findall(r"^## mneme\.(\S+)\n(.*?)(?=^## |\Z)", pages, re.M | re.S))
    missing = []
    for prefix, module in ("", mneme), ("engram.", mneme.engram):
        for name in (own for own in dir(module) if not own.startswith("_")):
            item = getattr(module, name)
            if inspect.ismodule(item) or (inspect.isclass(item) and issubclass(item, Exception)):
                continue
            classes = [own for own in getattr(item, "__mro__", ()) if "mneme" in own.__module__]
            text = "".join(sections.get(prefix + own.__name__, "") for own in classes)
            members = {member for own in classes for member in vars(own) if member[0] != "_"}
            missing += [name] * (prefix + name not in sections)
            for member in members - mneme.table._INNER:
                if not re.search(rf"^(### \w+\.{member}\n\n[^#]|\| `{member}` )", text, re.M):
                    missing.append(f"{name}.{member}")
    # The other modules are for programs too, unless an engine or Feast loads them by itself.
    for file in {*PACKAGE.glob("*.py"), PACKAGE / "torch/__init__.py"}:
        module = file.parent.name if file.stem == "__init__" else file.stem
        listed = re.search(r"^__all__ = (\[.*?\])", file.read_text(), re.M | re.S)
        if listed and module not in ("mneme", "feast", "lmcache", "vllm"):
            names = (f"{module}.{own}" for own in ast.literal_eval(listed[1]))
            missing += [name for name in names if name not in sections]
    assert not missing


def test_the_reference_has_the_metrics_that_start_empty() -> None:
    """A family without series is left out of /metrics, so the generator has to cause one."""
    page = (ROOT / "docs/reference/metrics.md").read_text()
    crates = [ROOT / "server/src", ROOT / "server/core/src"]
    source = "".join(path.read_text() for crate in crates for path in crate.rglob("*.rs"))
    families = re.findall(r'\b(?:family|metric|with_unit)\(\s*\w+,\s*"(\w+)"', source)
    assert families
    missing = [name for name in families if not re.search(rf"`mneme_(disk_)?{name}", page)]
    assert not missing, "extend make_all_series_appear in scripts/reference.py"


def anchors(page: pathlib.Path) -> set[str]:
    """The anchors that GitHub and mdBook make of headings, and those kept for moved sections."""
    text = BOOK["without_code"](page.read_text())
    headings = re.findall(r"^#+ (.*)", text, re.MULTILINE)
    made = {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return made | set(re.findall(r'<a id="([\w-]+)"></a>', text))


def test_links_lead_to_files_and_headings() -> None:
    """A link to a folder counts as broken, because the site has no listings of folders."""
    pages = [file for file in BOOK["linked_files"]() if file.suffix == ".md"]
    assert len(pages) > 20
    broken = [
        f"{page.relative_to(ROOT)}: {target}#{anchor}"
        for page in pages
        for target, anchor in BOOK["links"](page)
        if not target.is_file() or (anchor and anchor not in anchors(target))
    ]
    assert not broken


def test_the_index_lists_every_page() -> None:
    """The site has only the pages that docs/README.md lists."""
    pages = {*(ROOT / "docs").rglob("*.md"), *BOOK["linked_files"]()}
    names = (str(page.relative_to(ROOT)) for page in pages if page.suffix == ".md")
    summary = BOOK["summary"]()
    assert not [name for name in names if f"({name})" not in summary]
