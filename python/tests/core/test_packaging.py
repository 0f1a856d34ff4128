"""What a release adds to its packages: the notices of third parties, and the chart's image."""

from __future__ import annotations

import base64
import csv
import hashlib
import pathlib
import runpy
import subprocess
import tarfile
import zipfile

from pages import ROOT

NOTICES = runpy.run_path(str(ROOT / "python/packaging/notices.py"))


def test_a_wheel_gets_the_notices_of_linked_crates(tmp_path: pathlib.Path) -> None:
    """It fails as soon as a new dependency lacks its licence file."""
    path, info = tmp_path / "a.whl", "a-1.dist-info"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr("a.py", "kept")
        wheel.writestr(f"{info}/RECORD", f"a.py,,\n{info}/RECORD,,\n")
    NOTICES["add_to_wheel"](path, NOTICES["notices"]())

    name = f"{info}/licenses/THIRD-PARTY-NOTICES"
    with zipfile.ZipFile(path) as wheel:
        contents = wheel.read(name)
        record = list(csv.reader(wheel.read(f"{info}/RECORD").decode().splitlines()))
        assert wheel.read("a.py") == b"kept"
        assert sorted(row[0] for row in record) == sorted(wheel.namelist())
    digest = base64.urlsafe_b64encode(hashlib.sha256(contents).digest()).decode().rstrip("=")
    assert [name, f"sha256={digest}", str(len(contents))] in record
    # A crate's NOTICE file, the licence of bundled C code, and a crate that only Python links.
    for wanted in b"Apache Arrow", b": zstd/LICENSE\n", b"\npyo3 ":
        assert wanted in contents
    assert b"\nproptest " not in contents


def test_the_packed_chart_names_the_given_image(tmp_path: pathlib.Path) -> None:
    command = [str(ROOT / "scripts/make_chart"), str(tmp_path)]
    assert subprocess.run([*command, "localhost/mneme:1"], capture_output=True).returncode == 1
    subprocess.run([*command, "localhost:5000/team/mneme"], check=True)
    (packed,) = tmp_path.glob("mneme-*.tgz")
    with tarfile.open(packed) as chart:
        values = chart.extractfile("mneme/values.yaml")
        assert values is not None
        assert b"\n  repository: localhost:5000/team/mneme\n" in values.read()
