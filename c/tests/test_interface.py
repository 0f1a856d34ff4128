"""The header, the exported symbols, the recorded ABI, and the programs of the manual."""

from __future__ import annotations

import os
import pathlib
import re

import pytest
from support import ROOT, WARNINGS, Cluster, shell

HEADER = (ROOT / "c/include/mneme.h").read_text()
RECORD = ROOT / "c/tests/abi.txt"
FLAGS = "$(pkg-config --cflags --libs mneme)"


def test_the_header_is_that_of_the_sources() -> None:
    assert shell("scripts/c_header.py", ROOT) == HEADER, "run scripts/write_reference"
    sources = "".join(file.read_text() for file in ROOT.glob("c/src/*.rs"))
    assert sources.count("no_mangle") == len(re.findall(r"^\w.*mneme_\w+\(", HEADER, re.M))


@pytest.mark.parametrize(
    "compiler", ["cc -xc -std=c99 -Wstrict-prototypes", "g++ -xc++ -std=c++17"]
)
def test_the_header_has_no_warnings_and_no_padding(work: pathlib.Path, compiler: str) -> None:
    shell(f"{compiler} {WARNINGS} -Wpadded -Wshadow -fsyntax-only prefix/include/mneme.h", work)


def test_the_abi_is_the_recorded_one(tmp_path: pathlib.Path) -> None:
    code = re.sub(r"/\*.*?\*/", "", HEADER, flags=re.S)
    declared = re.findall(r"^#define \w+ \w+|^\w[^;{]*\);", code, re.M)
    found = [" ".join(item.split()) for item in declared]
    prints = ""
    for name, body in re.findall(r"struct (\w+) \{(.*?)\}", code, re.S):
        prints += f'printf("{name}: %zu bytes\\n", sizeof({name}));'
        for field, member in re.findall(r"(\w.*?(\w+));", body):
            prints += f'printf("{name}: {field} at %zu\\n", offsetof({name}, {member}));'
    (tmp_path / "abi.c").write_text(f"int main(void) {{ {prints} }}")
    build = f"cc -include mneme.h -include stdio.h abi.c {FLAGS}"
    found += shell(f"{build}; ./a.out", tmp_path).splitlines()
    gone = set(RECORD.read_text().splitlines()) - set(found)
    assert not gone, "programs that were built with these would break"
    if os.environ.get("MNEME_BLESS"):
        RECORD.write_text("\n".join(found) + "\n")
    assert RECORD.read_text().splitlines() == found, "record new items with MNEME_BLESS=1"


@pytest.mark.parametrize("library", ["--dynamic libmneme.so", "--extern-only libmneme.a"])
def test_only_the_recorded_functions_are_exported(work: pathlib.Path, library: str) -> None:
    symbols = shell(f"nm --defined-only {library}", work / "prefix/lib")
    exported = re.findall(r"^\w+ \w (.+)", symbols, re.M)
    assert sorted(exported) == sorted(re.findall(r"(mneme_\w+)\(", RECORD.read_text()))


def test_the_soname_and_the_version(work: pathlib.Path, tmp_path: pathlib.Path) -> None:
    assert "soname: [libmneme.so.0]" in shell("LC_ALL=C readelf -d prefix/lib/libmneme.so", work)
    (tmp_path / "version.c").write_text("int main(void) { puts(mneme_version()); }")
    version = shell(f"cc -include mneme.h -include stdio.h version.c {FLAGS}; ./a.out", tmp_path)
    assert shell("mneme --version", work) == f"mneme {version}"
    assert shell("pkg-config --modversion mneme", work) == version


def test_the_cpp_example_with_the_static_library(
    work: pathlib.Path, cluster: Cluster, engram_lines: list[str]
) -> None:
    flags = "$(pkg-config --cflags --libs --static mneme | sed s/-lmneme/-l:libmneme.a/)"
    shell(f"g++ -std=c++17 {WARNINGS} engram.cpp {flags} -o engram", work)
    line = f"LD_LIBRARY_PATH= MNEME_CONFIG=client.toml {work}/engram memory 5 9 7"
    assert shell(line, cluster.folder).splitlines() == engram_lines


def test_the_program_of_the_page(cluster: Cluster) -> None:
    program = re.findall(r"```c\n(.*?)```", (ROOT / "docs/c.md").read_text(), re.S)[0]
    (cluster.folder / "page.c").write_text(program)
    line = f"cc -std=c99 {WARNINGS} page.c {FLAGS}; MNEME_CONFIG=client.toml ./a.out"
    assert shell(line, cluster.folder) == "9, the default\n"


def test_every_function_survives_null_pointers(tmp_path: pathlib.Path) -> None:
    calls = ""
    for result, name, parameters in re.findall(r"^(int|void) (\w+)\((.*?)\);", HEADER, re.M | re.S):
        arguments = ", ".join("NULL" if "*" in own else "1" for own in parameters.split(","))
        expected = "0" if name == "mneme_view_is_valid" else "MNEME_ERROR_INVALID"
        call = f"{name}({arguments})"
        calls += f"{call};" if result == "void" else f"assert({call} == {expected});"
    assert "mneme_cache_delete" in calls
    (tmp_path / "null.c").write_text(f"int main(void) {{ {calls} }}")
    shell(f"cc -include mneme.h -include assert.h null.c {FLAGS}; ./a.out", tmp_path)
