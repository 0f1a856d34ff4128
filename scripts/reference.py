"""Generates the lists in docs/reference. `scripts/write_reference` runs it.

usage: reference.py MNEME_BINARY [--check]

Only the text between `<!-- generated: NAME -->` and `<!-- end -->` is replaced. In the tables of
metrics, errors and configuration keys, the last column is written by hand and is kept. A new row
starts with the description from the source. `--check` writes nothing and fails if a page is stale.
"""

from __future__ import annotations

import ast
import contextlib
import difflib
import enum
import inspect
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import mneme
import prometheus_client
from mneme.prometheus import Collector

ROOT = pathlib.Path(__file__).parents[1]
SECTION = re.compile(r"(<!-- generated: (\S+) -->\n)(.*?)(<!-- end -->)", re.DOTALL)

#: A row of a table, as cells of Markdown.
Row = Sequence[str]


def prose(text: str) -> str:
    """Joins the lines of plain text, and escapes `<` outside code spans."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [part.replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)


def paragraphs(text: str) -> list[str]:
    """Markdown for the paragraphs of a help text or docstring. Indented ones are code."""
    parts = (part for part in text.split("\n\n") if part.strip())
    return [part if part.startswith("    ") else prose(part) for part in parts]


def table(head: Row, rows: Iterable[Row]) -> str:
    lines = [" | ".join(re.sub(r"(?<!\\)\|", r"\|", cell) for cell in row) for row in [head, *rows]]
    lines = [f"| {line} |" for line in lines]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def annotated_table(head: Row, rows: Iterable[Row], old: str) -> str:
    """A table whose last column is taken from `old`, for the rows that it already has."""
    old_rows = (line[2:-2].split(" | ") for line in old.splitlines() if line.startswith("| `"))
    kept = {row[0]: row[-1] for row in old_rows}
    return table(head, ([*row[:-1], kept.get(row[0], row[-1])] for row in rows))


# Commands


def help_sections(binary: str, command: Sequence[str]) -> dict[str, str]:
    """The sections of a command's `--help` by heading. The description has the heading ""."""
    text = subprocess.check_output(
        [binary, *command, "--help"], env={"COLUMNS": "100"}, encoding="utf-8"
    )
    parts = re.split(r"^(Usage|[A-Z][a-z ]+(?=:\n)):", text, flags=re.MULTILINE)
    return {"": parts[0], **dict(zip(parts[1::2], parts[2::2]))}


def help_entries(section: str) -> Iterator[tuple[str, str]]:
    """Names and descriptions of the options, arguments or subcommands in a section."""
    for entry in re.split(r"^ {2,6}(?=\S)", section, flags=re.MULTILINE)[1:]:
        name, description = re.split(r" {2,}|\n", entry, maxsplit=1)
        if name not in ("help", "-h, --help"):
            text, *values = re.split(r"\n {10}- (?=\S+:)", description)
            values = [re.sub(r"^(\S+):", r"`\1`:", value) for value in values]
            lines = [text.removesuffix("Possible values:"), *values]
            yield name, "<br>".join(prose(line) for line in lines)


def options_table(sections: Iterable[str]) -> list[str]:
    rows = [(f"`{name}`", text) for section in sections for name, text in help_entries(section)]
    return [table(("argument or option", "meaning"), rows)] if rows else []


def command_text(binary: str, command: Sequence[str]) -> Iterator[str]:
    sections = help_sections(binary, command)
    yield f"{'#' * (len(command) + 1)} mneme {' '.join(command)}"
    yield from paragraphs(sections.pop(""))
    usage = (line.strip() for line in sections.pop("Usage").strip().splitlines())
    yield "```text\n" + "\n".join(usage) + "\n```"
    subcommands = sections.pop("Commands", "")
    del sections["Options of every command"]
    yield from options_table(sections.values())
    for name, _ in help_entries(subcommands):
        yield from command_text(binary, [*command, name])


def commands(binary: str) -> str:
    sections = help_sections(binary, [])
    names = list(help_entries(sections["Commands"]))
    rows = [(f"[`{name}`](#mneme-{name})", text) for name, text in names]
    parts = [table(("command", "purpose"), rows), "## Options of every command"]
    parts += options_table([sections["Options of every command"], sections["Options"]])
    for name, _ in names:
        parts += command_text(binary, [name])
    return "\n\n".join(parts)


# Metrics


def scrape(binary: str) -> dict[str, str]:
    """The /metrics of the catalogue and of a node of a new cluster, by the name of the process."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["--data", folder, "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
        with subprocess.Popen(
            [binary, "dev", "--log", "error", *options],
            env={"XDG_STATE_HOME": folder},
            stdout=subprocess.PIPE,
            text=True,
        ) as cluster:
            try:
                assert cluster.stdout is not None
                addresses = {}
                while (line := cluster.stdout.readline()).startswith("http "):
                    name, address = line.split()[1].split("=")
                    addresses[name] = address
                assert line.startswith("ready"), "`mneme dev` did not start"
                make_all_series_appear(folder)
                direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
                return {"client": client_metrics(folder)} | {
                    name: direct.open(f"http://{address}/metrics").read().decode()
                    for name, address in addresses.items()
                }
            finally:
                cluster.terminate()


def make_all_series_appear(folder: str) -> None:
    """Metrics with labels are only shown with a table, a bundle, a quota, a backup or a refusal."""
    with mneme.connect(f"{folder}/client.toml") as client:
        client.tenants.create("limited", max_tables=1)
        client.create_table("admitting", dim=1, admit_after=2).push([1], [[1]])
        with client.begin_bundle("ranker", label="live") as new:
            client.create_table(f"{new.prefix}.users", dim=1)
        client.create_table("left-out", dim=1).set(restoring=True)
        with contextlib.suppress(mneme.SnapshotError):
            client.snapshots(f"{folder}/backups").create_all()
        table = client.create_table("overflowing", dim=1)
        table.push([1], [[3e38]], mode="add")
        try:
            table.push([1], [[3e38]], mode="add")
        except mneme.NotFiniteError:
            return
    raise AssertionError("a push that overflows its row was accepted")


def client_metrics(folder: str) -> str:
    with mneme.connect(f"{folder}/client.toml", path="tcp") as client:
        client.publish("sealed", source="overflowing")
        opened = client.table("sealed"), client.bundle("ranker")
        opened[0].pull([1])
        registry = prometheus_client.CollectorRegistry()
        registry.register(Collector(client))
        # As in the format of the servers, a counter's name is without its suffix.
        return re.sub(
            r"(# \w+ \w+)_total", r"\1", prometheus_client.generate_latest(registry).decode()
        )


def metrics(exposition: str, old: str) -> str:
    rows = []
    for name, text, kind in re.findall(r"# HELP (\S+) (.*)\n# TYPE \S+ (\w+)", exposition):
        series = f"{name}_total" if kind == "counter" else name
        samples = re.findall(rf"^{series}(?:_count)?{{(.*)}} ", exposition, re.MULTILINE)
        labels = dict.fromkeys(re.findall(r'(\w+)="', " ".join(sorted(samples))))
        rows.append((f"`{series}`", kind, ", ".join(f"`{label}`" for label in labels), text))
    return annotated_table(("metric", "type", "labels", "meaning"), sorted(rows), old)


# Rust sources


def rust_members(crate: str, item: str) -> Iterator[tuple[str, str, str]]:
    """Name, attributes and doc comment of each field or variant of a public struct or enum."""
    definition = re.compile(rf"^pub {item} {{\n(.*?)^}}", re.MULTILINE | re.DOTALL)
    sources = sorted((ROOT / crate / "src").rglob("*.rs"), key=lambda p: (len(p.parts), p))
    body = next(m[1] for path in sources if (m := definition.search(path.read_text())))
    start = 0
    for member in re.finditer(r"^    (?:pub )?(\w+)", body, re.MULTILINE):
        above, start = body[start : member.start()], member.end()
        doc = " ".join(re.findall(r"^    /// ?(.*)", above, re.MULTILINE))
        doc = re.sub(r"\[(`[^`]+`)\]", r"\1", re.sub(r" \(I-\d+\)", "", doc))
        yield member[1], above, prose(doc)


def rust_errors(crate: str, name: str, old: str) -> str:
    rows = []
    for variant, attributes, doc in rust_members(crate, f"enum {name}"):
        literal = re.search(r'#\[error\(\s*"((?:[^"\\]|\\.)*)"', attributes, re.DOTALL)
        message = re.sub(r"\\\n\s*", "", literal[1]) if literal else ""
        # The start of a message is enough to recognize it. Some are composed by a function.
        message = re.sub(r"{(\w*)[^}]*}", lambda field: field[1].upper(), message)
        message = re.sub(r"\b0\b", "...", message)  # the field of a tuple variant
        message = message.replace("`", "") if re.search("[a-z]", message) else ""
        start = re.sub(r"^(.{25,}?): .*", r"\1: ...", message)
        rows.append((f"`{variant}`", f"`{start}`" if start else "varies", doc))
    return annotated_table(("variant", "message", "meaning and what to do"), rows, old)


def configuration(old: str) -> str:
    files = (ROOT / "client/src" / name for name in ("config.rs", "settings.rs"))
    source = "".join(file.read_text() for file in files)
    example = dict(re.findall(r'^/// (\w+) = ("[^"]*"|\S+)', source, re.MULTILINE))
    rows = []
    for key, attributes, doc in rust_members("client", "struct ClientConfig"):
        if "#[serde(skip)]" not in attributes:
            default = f"`{example[key]}`" if key in example else "none"
            is_optional = re.search(r"#\[serde\(\s*default", attributes)
            rows.append((f"`{key}`", default if is_optional else "required", doc))
    for key, _, doc in rust_members("client", "struct ClientSettings"):
        if key not in ("config", "full_names", "connect_deadline"):
            rows.append((f"`{key}`", f"`{example[key]}`", doc))
    return annotated_table(("key", "default", "meaning"), rows, old)


# The Python package


def exported(module: Any) -> Iterator[tuple[str, Any]]:
    """The public functions and classes of a module: functions first."""
    items = [(name, getattr(module, name)) for name in dir(module) if not name.startswith("_")]
    yield from (item for item in items if inspect.isroutine(item[1]))
    yield from (item for item in items if inspect.isclass(item[1]))


def is_exception(item: Any) -> bool:
    return inspect.isclass(item) and issubclass(item, Exception)


def python_errors(old: str) -> str:
    rows = []
    for name, item in exported(mneme):
        if is_exception(item):
            bases = ", ".join(f"`{base.__name__}`" for base in item.__bases__)
            fields = ", ".join(f"`{field}`" for field, _ in attributes_of(item))
            rows.append((f"`{name}`", bases, fields, prose(item.__doc__)))
    return annotated_table(
        ("exception", "bases", "attributes", "meaning and what to do"), rows, old
    )


def attributes_of(cls: type) -> list[tuple[str, str]]:
    """The attributes that a class body declares, each with its `#:` comment."""
    if cls is getattr(mneme._mneme, cls.__name__, None):
        return []  # a native class has no Python source
    body = re.sub(r'""".*?"""', "", inspect.getsource(cls), flags=re.DOTALL)
    found = re.findall(r"((?:^    #: .*\n)*)^    ([A-Za-z]\w*)(?:: | = )", body, re.MULTILINE)
    return [
        (name, prose(comment.replace("#: ", "")))
        for comment, name in found
        if not inspect.isfunction(vars(cls).get(name))
    ]


def signature(name: str, function: Any) -> str:
    parameters = inspect.signature(function).parameters.values()
    words = []
    for parameter in (p for p in parameters if p.name != "self"):
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        # ruff also formats the Python blocks of pages, and it wants double quotes.
        words.append(str(parameter.replace(annotation=parameter.empty)).replace("'", '"'))
    return call_block(name, words)


def call_block(name: str, words: Sequence[str]) -> str:
    line = f"{name}({', '.join(words)})"
    if len(line) > 100:
        line = f"{name}(\n" + "".join(f"    {word},\n" for word in words) + ")"
    return f"```python\n{line}\n```"


def members(cls: type) -> Iterator[tuple[str, Any]]:
    """The public methods and properties of a class, and of its bases that have no section."""
    hidden = {*getattr(sys.modules.get(cls.__module__), "_INNER", ()), *getattr(cls, "_fields", ())}
    bases = (base for base in cls.__bases__ if base.__module__.startswith("mneme"))
    owners = [cls, *(base for base in bases if base is not getattr(mneme, base.__name__, None))]
    listed = {name: own for base in reversed(owners) for name, own in sorted(vars(base).items())}
    for name, member in listed.items():
        is_member = inspect.isroutine(member) or inspect.isdatadescriptor(member)
        is_public = name == "__call__" or not name.startswith("_")
        if is_member and is_public and name not in hidden:
            yield name, member


def class_text(cls: type) -> Iterator[str]:
    yield from paragraphs(inspect.cleandoc(cls.__doc__ or ""))
    # Calls return all other classes.
    if cls in (mneme.engram.Engram, mneme.engram.Geometry, mneme.gpu.Lookup, mneme.gpu.Source):
        yield signature(cls.__name__, cls)
    if attributes := attributes_of(cls):
        yield table(("attribute", "meaning"), ((f"`{n}`", text) for n, text in attributes))
    if issubclass(cls, enum.Enum):
        return
    for member_name, member in members(cls):
        yield f"### {cls.__name__}.{member_name}"
        if inspect.isfunction(member) and member.__name__ != member_name:
            yield f"Another name for `{member.__name__}`."
            continue
        if inspect.isroutine(member):
            yield signature(member_name, member)
        yield from paragraphs(inspect.cleandoc(member.__doc__ or ""))


def python_api() -> str:
    parts = []
    for module in (mneme, mneme.engram, mneme.gpu):
        for name, item in exported(module):
            if is_exception(item):
                continue
            parts.append(f"## {module.__name__}.{name}")
            if inspect.isclass(item):
                parts += class_text(item)
            else:
                parts += [signature(name, item), *paragraphs(inspect.getdoc(item) or "")]
    return "\n\n".join(parts)


# mneme.torch and its adapters. They are read as text, because their imports are not installed.

PACKAGE = ROOT / "python/package"

TORCH_MODULES = ("torch", "lightning", "accelerate", "transformers", "torchrec")

Definition = ast.ClassDef | ast.FunctionDef


def parsed(module: str) -> list[ast.stmt]:
    path = PACKAGE / module.replace(".", "/")
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(source.read_text()).body


def definition(module: str, name: str) -> tuple[str, Definition] | None:
    """The module that defines a name which `module` has, and the definition."""
    for node in parsed(module):
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)) and node.name == name:
            return module, node
        is_own = isinstance(node, ast.ImportFrom) and str(node.module).startswith("mneme.")
        if is_own and name in (alias.name for alias in node.names):
            return definition(node.module, name)
    return None


def methods(module: str, cls: ast.ClassDef) -> dict[str, ast.FunctionDef]:
    """The methods of a class, and of the bases that it names without a module."""
    found = {}
    for base in cls.bases:
        if (
            isinstance(base, ast.Name)
            and base.id != "MnemeError"
            and (own := definition(module, base.id))
        ):
            found.update(methods(*own))
    return found | {node.name: node for node in cls.body if isinstance(node, ast.FunctionDef)}


def parsed_signature(name: str, function: ast.FunctionDef) -> str:
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    words = ast.unparse(function.args).replace("'", '"').split(", ")
    return call_block(name, [word for word in words if word not in ("self", "cls", "")])


def definition_text(module: str, node: Definition) -> Iterator[str]:
    members = methods(module, node) if isinstance(node, ast.ClassDef) else {"__init__": node}
    if "__init__" in members:
        yield parsed_signature(node.name, members["__init__"])
    yield from paragraphs(ast.get_docstring(node) or "")
    for name, member in sorted(members.items()):
        if not name.startswith("_") and name != "extra_repr" and ast.get_docstring(member):
            yield f"### {node.name}.{name}"
            if "property" not in map(ast.unparse, member.decorator_list):
                yield parsed_signature(name, member)
            yield from paragraphs(ast.get_docstring(member))


def parsed_api(*modules: str) -> str:
    parts = []
    for module in modules:
        module = f"mneme.{module}"
        assignments = (node for node in parsed(module) if isinstance(node, ast.Assign))
        names = next(own.value for own in assignments if ast.unparse(own.targets[0]) == "__all__")
        for name in ast.literal_eval(names):
            parts += [f"## {module}.{name}", *definition_text(*definition(module, name))]
    return "\n\n".join(parts)


def generators(binary: str) -> dict[str, Callable[[str], str]]:
    """For each section's name, the function that makes its new text from its old one."""
    scraped = scrape(binary)
    return {
        "commands": lambda _: commands(binary),
        "configuration": configuration,
        "node-metrics": lambda old: metrics(scraped["node-1"], old),
        "catalogue-metrics": lambda old: metrics(scraped["catalogue"], old),
        "client-metrics": lambda old: metrics(scraped["client"], old),
        "python-errors": python_errors,
        "client-errors": lambda old: rust_errors("client", "ClientError", old),
        "refusals": lambda old: rust_errors("proto", "Refusal", old),
        "python-api": lambda _: python_api(),
        "integrations-api": lambda _: parsed_api("prometheus", "ray", "spark"),
        "torch-api": lambda _: parsed_api(*TORCH_MODULES),
    }


def main() -> None:
    unused = generators(os.path.abspath(sys.argv[1]))
    check, stale = "--check" in sys.argv[2:], False
    for page in sorted((ROOT / "docs/reference").glob("*.md")):
        old = page.read_text()
        new = SECTION.sub(lambda m: f"{m[1]}\n{unused.pop(m[2])(m[3])}\n\n{m[4]}", old)
        if new == old:
            continue
        name = str(page.relative_to(ROOT))
        lines = difflib.unified_diff(old.splitlines(), new.splitlines(), name, name, n=0)
        print("\n".join(line.rstrip() for line in lines))
        if check:
            stale = True
        else:
            page.write_text(new)
    if unused:
        sys.exit(f"no page has the sections {sorted(unused)}")
    if stale:
        sys.exit("docs/reference is stale: run `scripts/write_reference target` and review it")


if __name__ == "__main__":
    main()
