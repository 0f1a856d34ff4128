"""A real vLLM server whose KV cache is `lmcache server` with mneme.

Only `scripts/test_serving` runs this file. It gives the test a network in which all ports are free.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from typing import Any

import mneme

HOST = "127.0.0.1"
VLLM_PORT, LMCACHE_PORT, LMCACHE_HTTP_PORT = 8000, 8001, 8002
CHUNK_TOKENS = 128
PATIENCE_SECONDS = 900
LAYOUT = {"model": "SmolLM2-135M-Instruct", "dtype": "float32"}
#: The answer is in the first chunk.
PROMPT = (
    "The name of the ship is Marigold. "
    + " ".join(f"On day {day} it sailed west." for day in range(1, 33))
    + " The name of the ship is"
)
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONHASHSEED": "0",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": HOST,
}


def until(what: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not what():
        assert time.monotonic() < end
        time.sleep(0.1)


@contextlib.contextmanager
def server(words: list[str], port: int, log: pathlib.Path) -> Iterator[None]:
    """Runs a module until the block ends, which begins once `port` is open."""

    def listens() -> bool:
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    with log.open("a") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *words],
            env={**os.environ, **ENVIRONMENT},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        until(listens)
        yield
    finally:
        # An orderly end frees its shared memory.
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def lmcache(cache: str, folder: pathlib.Path) -> contextlib.AbstractContextManager[None]:
    adapter = {
        "type": "native_plugin",
        "module_path": "mneme.lmcache",
        "class_name": "Connector",
        "adapter_params": {"cache": cache, "layout": {**LAYOUT, "revision": "1"}, "deadline": 60},
    }
    line = f"""lmcache.cli.main server --host {HOST} --port {LMCACHE_PORT} --http-host {HOST}
        --http-port {LMCACHE_HTTP_PORT} --disable-metrics --supported-transfer-mode auto
        --chunk-size {CHUNK_TOKENS} --l1-size-gb 0.1 --no-l1-use-lazy --eviction-policy LRU"""
    words = [*line.split(), "--l2-adapter", json.dumps(adapter)]
    return server(words, LMCACHE_HTTP_PORT, folder / "lmcache.log")


def vllm(folder: pathlib.Path) -> contextlib.AbstractContextManager[None]:
    transfer = {
        "kv_connector": "LMCacheMPConnector",
        "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {
            "lmcache.mp.host": f"tcp://{HOST}",
            "lmcache.mp.port": LMCACHE_PORT,
        },
    }
    line = f"""--host {HOST} --port {VLLM_PORT} --dtype float32 --max-model-len 512
        --max-num-seqs 2 --max-num-batched-tokens 512 --enforce-eager --no-enable-prefix-caching
        --enable-prompt-tokens-details"""
    words = ["vllm.entrypoints.cli.main", "serve", os.environ["MNEME_SERVED_MODEL"], *line.split()]
    words += ["--kv-transfer-config", json.dumps(transfer)]
    return server(words, VLLM_PORT, folder / "vllm.log")


def complete() -> tuple[str, Any]:
    """The prompt's continuation, and the counts of its tokens."""
    request = json.dumps({"prompt": PROMPT, "max_tokens": 8, "temperature": 0})
    with contextlib.closing(HTTPConnection(HOST, VLLM_PORT, PATIENCE_SECONDS)) as connection:
        connection.request("POST", "/v1/completions", request, {"Content-Type": "application/json"})
        answer = json.load(connection.getresponse())
    assert "choices" in answer, answer
    return answer["choices"][0]["text"], answer["usage"]


def cached_tokens(usage: Any) -> int:
    return (usage["prompt_tokens_details"] or {}).get("cached_tokens", 0)


def test_a_prompt_comes_from_mneme_after_both_servers_have_restarted(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    cache = cluster.create_cache(name, "128MiB", LAYOUT, shards=2)
    with lmcache(name, tmp_path), vllm(tmp_path):
        computed, usage = complete()
        chunks = usage["prompt_tokens"] // CHUNK_TOKENS
        assert chunks >= 2 and cached_tokens(usage) == 0 and "Marigold" in computed
        until(lambda: cache.describe()["values"] >= chunks)
    hits = cache.describe()["hits"]
    with lmcache(name, tmp_path), vllm(tmp_path):
        restored, usage = complete()
    assert cached_tokens(usage) == chunks * CHUNK_TOKENS
    assert cache.describe()["hits"] >= hits + chunks
    assert restored == computed
