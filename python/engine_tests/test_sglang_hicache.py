"""SGLang's factory builds the HiCache adapter, which moves the pages of a small pool."""

from __future__ import annotations

from typing import Any

import mneme
import pytest
import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageConfig,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
)
from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory

KEYS = ["a", "b", "c", "d"]
ALL = torch.arange(16)


class Pool:
    """Four pages of four tokens. A page has one buffer of keys and one of values."""

    page_size = 4

    def __init__(self, dtype: torch.dtype = torch.bfloat16) -> None:
        self.dtype, self.kv_buffer = dtype, torch.randn(2, 16, 700).to(dtype)

    def get_page_buffer_meta(self, indices: torch.Tensor) -> tuple[list[int], list[int]]:
        parts = [half[first : first + 4] for first in indices[::4] for half in self.kv_buffer]
        return [part.data_ptr() for part in parts], [part.nbytes for part in parts]


def create(name: str, pool: Pool, rank: int = 0, is_mla: bool = False) -> Any:
    extra = {"backend_name": "mneme", "module_path": "mneme.sglang", "class_name": "HiCache"}
    extra.update(interface_v1=1, cache=name)
    config = HiCacheStorageConfig(rank, 2, 0, 1, 0, 1, is_mla, False, True, "m", extra_config=extra)
    backend = StorageBackendFactory.create_backend("dynamic", config, None)
    backend.register_mem_pool_host(pool)
    return backend


@pytest.mark.parametrize("is_mla", [False, True])
def test_pages_are_stored_found_and_loaded(
    cluster: mneme.Embedded, name: str, is_mla: bool
) -> None:
    cluster.create_cache(name, "16MiB", {"engine": "sglang", "dtype": "bfloat16"})
    source, target = Pool(), Pool()
    writer, reader = create(name, source, 0, is_mla), create(name, target, 0, is_mla)
    assert writer.batch_set_v1(["a", "b", "d"], ALL[:12]) == [True] * 3
    assert reader.batch_exists(KEYS) == 2 and reader.exists("d")
    assert reader.batch_get_v1(KEYS, ALL) == [True, True, False, True]
    assert torch.equal(target.kv_buffer[:, :8], source.kv_buffer[:, :8])
    assert torch.equal(target.kv_buffer[:, 12:], source.kv_buffer[:, 8:12])
    assert create(name, Pool(), 1, is_mla).batch_exists(KEYS) == (2 if is_mla else 0)
    page = torch.randn(100)
    assert writer.set("flat", page) and torch.equal(reader.get("flat", torch.empty(100)), page)
    assert reader.get("flat", torch.empty(101)) is None
    with pytest.raises(ValueError, match="'dtype'"):
        create(name, Pool(torch.float16))

    cluster.drop(name)
    for _ in range(10_000):
        if reader.batch_get_v1(KEYS, ALL) == [False] * 4:
            break
    assert reader.failures > 0


class MHATokenToKVPoolHost(Pool):
    """Stands for SGLang's pool of this name, whose heads are split among the ranks."""


def test_replicated_ranks_share_only_equal_pages(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB")
    ranks = [create(name, Pool(), rank, is_mla=True) for rank in (0, 1)]
    pools = {"indexer": Pool(), "mamba": Pool(), "draft": MHATokenToKVPoolHost()}
    for backend in ranks:
        for pool_name, pool in pools.items():
            backend.register_mem_host_pool_v2(pool, pool_name)
    transfers = [PoolTransfer(pool, host_indices=ALL[:4], keys=["a"]) for pool in pools]
    ranks[0].batch_set_v2(transfers)
    found = ranks[1].batch_get_v2(transfers)
    assert found == {"indexer": [True], "mamba": [False], "draft": [False]}


def test_each_pool_has_its_hit_policy(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB")
    backend, state = create(name, Pool()), Pool()
    backend.register_mem_host_pool_v2(state, PoolName.MAMBA)
    backend.batch_set_v1(KEYS, ALL)
    transfer = PoolTransfer(PoolName.MAMBA, host_indices=ALL[:8], keys=["a", "c"])
    assert backend.batch_set_v2([transfer]) == {"mamba": [True, True]}
    stored = state.kv_buffer[:, :8].clone()
    state.kv_buffer.zero_()
    assert backend.batch_get_v2([transfer]) == {"mamba": [True, True]}
    assert torch.equal(state.kv_buffer[:, :8], stored)

    def ends(policy: Any, **more: Any) -> list[int]:
        asked = PoolTransfer(PoolName.MAMBA, keys=["last"], hit_policy=policy, **more)
        result = backend.batch_exists_v2(KEYS, [asked])
        assert result.kv_hit_pages == max(result.restorable_prefix_pages)
        return result.restorable_prefix_pages

    assert ends(PoolHitPolicy.ALL_PAGES) == [1]
    assert ends(PoolHitPolicy.TRAILING_PAGES) == [1, 3]
    assert ends(PoolHitPolicy.BLOCK_GROUPS, block_pages=3) == [3]
    with pytest.raises(ValueError, match="unknown hit policy"):
        ends("some_pages")
