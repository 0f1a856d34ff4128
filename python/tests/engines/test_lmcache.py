"""LMCache's own conformance run."""

from __future__ import annotations

import json
import subprocess
import sys

import mneme


def test_lmcache_s_bench_verifies_what_it_has_stored(cluster: mneme.Embedded, name: str) -> None:
    layout = {"engine": "lmcache", "dtype": "bfloat16"}
    cache = cluster.create_cache(name, "512MiB", layout)
    adapter = {"type": "native_plugin", "module_path": "mneme.lmcache", "class_name": "Connector"}
    adapter["adapter_params"] = {"cache": name, "layout": layout}
    command = [sys.executable, "-c", "from lmcache.cli.main import main; main()", "bench", "l2"]
    command += ["--no-skip-verify", "--l2-adapter", json.dumps(adapter)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "verified OK" in done.stdout + done.stderr, done.stdout + done.stderr
    assert cache.describe()["hits"] > 0
