"""SGLang's factory builds the HiCache adapter, which moves the pages of a small pool."""

from __future__ import annotations

from typing import Any

import mneme
import pytest
import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
)
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost, MambaStateBufferInfo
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


def create(name: str, pool: Pool, rank: int = 0, is_mla: bool = False, model: str = "m") -> Any:
    extra = {"backend_name": "mneme", "module_path": "mneme.sglang", "class_name": "HiCache"}
    extra.update(interface_v1=1, cache=name, layout={"revision": "1"})
    config = HiCacheStorageConfig(
        rank, 2, 0, 1, 0, 1, is_mla, False, True, model, extra_config=extra
    )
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


def with_mamba(name: str, temporal: torch.dtype, side: torch.dtype) -> tuple[Any, Any]:
    """A back end with SGLang's own Mamba pool, which has a side state as n-gram layers add it."""
    states = MambaStateBufferInfo(
        temporal=torch.zeros(2, 4, 8, dtype=temporal),
        conv=(torch.zeros(2, 4, 6, dtype=torch.bfloat16),),
        extra_checkpoint_buffers=(torch.zeros(4, 3, dtype=side),),
    )
    pool = MambaPoolHost(states, 2, 0, device_capacity=4, pin_memory=False, layout="page_first")
    backend = create(name, Pool())
    backend.register_mem_host_pool_v2(pool, PoolName.MAMBA)
    return backend, pool


def test_mamba_states_come_back_with_their_side_states(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB")
    writer, source = with_mamba(name, torch.bfloat16, torch.bfloat16)
    page = source.get_dummy_flat_data_page().random_(64)
    source.set_from_flat_data_page(1, page)
    stored = PoolTransfer(PoolName.MAMBA, host_indices=ALL[1:2], keys=["a"])
    assert writer.batch_set_v2([stored]) == {"mamba": [True]}
    wanted = PoolTransfer(PoolName.MAMBA, host_indices=ALL[2:4], keys=["b", "a"])
    reader, target = with_mamba(name, torch.bfloat16, torch.bfloat16)
    assert reader.batch_get_v2([wanted]) == {"mamba": [False, True]}
    assert torch.equal(target.get_data_page(3), page)
    for dtypes in [(torch.float16, torch.bfloat16), (torch.bfloat16, torch.float16)]:
        assert with_mamba(name, *dtypes)[0].batch_get_v2([wanted]) == {"mamba": [False, False]}


def test_storage_tags_are_no_part_of_the_model_s_name(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB", {"model": "m"})
    for tag in ["", "-hnd", "-unified-token-major", "-declared-" + "0f" * 12]:
        backend = create(name, Pool(), model=f"m{tag}-dtype_bfloat16")
        assert backend.batch_exists(KEYS) == 0
        assert all(backend.batch_set_v1(KEYS, ALL))


def test_clear_names_the_remedy_and_keeps_the_pages(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB")
    backend = create(name, Pool())
    backend.batch_set_v1(KEYS, ALL)
    with pytest.raises(mneme.InvalidError, match=f"revision.*mneme cache clear {name}"):
        backend.clear()
    assert backend.batch_exists(KEYS) == 4


def test_a_pool_s_failure_is_a_miss(cluster: mneme.Embedded, name: str, caplog: Any) -> None:
    cluster.create_cache(name, "16MiB")
    backend = create(name, Pool())
    assert backend.batch_set_v1(KEYS[:3], ALL) == [False] * 3
    assert backend.failures == 3 and "for 3 pages" in caplog.text


def test_a_prompt_of_several_batches_keeps_its_start(cluster: mneme.Embedded, name: str) -> None:
    cache = cluster.create_cache(name, "2MiB", shards=1)
    backend = create(name, Pool())
    for number, key in enumerate(KEYS):
        backend.batch_set_v1([key], ALL[:4], HiCacheStorageExtraInfo(prefix_keys=KEYS[:number]))
    cache.put([str(n) for n in range(30)], [b"other"] * 30)
    assert backend.batch_exists(KEYS) == 2
