"""SGLang's HiCache storage in a cache: one value for each page of each pool."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, PoolTransferResult

from mneme.adapters import Buffers, Store
from mneme.errors import InvalidError

#: The entries of the extra configuration that are mneme's. SGLang keeps its own there, too.
_OPTIONS = ("cache", "layout", "bytes", "config", "client", "deadline")

#: The pool of the calls that name none.
_KV = "kv"

#: What a pool's bytes depend on, as far as it has these attributes.
_POOL_FIELDS = ("dtype", "layout", "page_size", "layer_num", "head_num", "head_dim", "start_layer")

#: The same for the states of a Mamba pool.
_STATE_FIELDS = ("temporal_dtype", "temporal_state_shape", "conv_state_shapes")

#: What SGLang appends to a model's name for its storage back ends.
_STORAGE_TAGS = re.compile(r"(-hnd|-unified-token-major|-declared-[0-9a-f]+)?-dtype_\w+$")


class HiCache(HiCacheStorage):
    """The back end `dynamic` of `--hicache-storage-backend`.

    Pages move without a staging copy, unless their pool does not tell their addresses.
    """

    #: Has every rank store the pages of such a draft model: see `_differs_by_rank`.
    rank_keyed_mha_drafts = True

    def __init__(self, storage_config: Any, kwargs: Any = None) -> None:
        config, extra = storage_config, storage_config.extra_config or {}
        if "cache" not in extra:
            raise InvalidError('--hicache-storage-backend-extra-config: "cache" is missing')
        if config.unified_suffixes is not None or config.unified_pool_plans is not None:
            raise InvalidError("mneme does not store pages by SGLang's unified key scheme")
        # The flat pages of the older interface have another byte order, so they have other names.
        self._layout = {
            "engine": "sglang",
            "interface_v1": bool(extra.get("interface_v1")),
            "model": _STORAGE_TAGS.sub("", config.model_name or ""),
            "storage_name": config.model_name,
            "pp_partition": os.environ.get("SGLANG_PP_LAYER_PARTITION"),
            "tp_size": 1 if config.is_rank_replicated else config.tp_size,
            "pp_size": config.pp_size,
            "cp_size": config.attn_cp_size,
            "dcp_size": config.dcp_size,
            "byte_order": sys.byteorder,
        }
        self._config = config
        self._options = {name: extra[name] for name in _OPTIONS if name in extra}
        self._opened: Store | None = None
        self._pools: dict[str, Any] = {}
        self._prefixes: dict[str, str] = {}

    @property
    def _store(self) -> Store:
        # The layout is complete only when the pool is known.
        if self._opened is None:
            self._opened = Store(self._layout, **self._options)
        return self._opened

    @property
    def failures(self) -> int:
        """The pages whose transfer failed, and became a miss."""
        return self._store.failures

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Opens the cache, whose layout must agree with the pool."""
        super().register_mem_pool_host(mem_pool_host)
        self.close()
        dtype = str(getattr(mem_pool_host, "dtype", None)).replace("torch.", "")
        self._layout.update(dtype=dtype, tokens_per_block=getattr(mem_pool_host, "page_size", None))
        self._opened = Store(self._layout, **self._options)
        self._add_pool(_KV, mem_pool_host)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        """Adds a pool of a hybrid model."""
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if str(host_pool_name) not in self._pools or str(host_pool_name) != _KV:
            self._add_pool(str(host_pool_name), host_pool)

    def _add_pool(self, name: str, pool: Any) -> None:
        self._pools[name] = pool
        self._prefixes.pop(name, None)
        memory = getattr(pool, "kv_buffer", None)
        if isinstance(memory, torch.Tensor) and memory.is_contiguous() and memory.numel():
            self._store.register(_bytes_of(memory)[0])

    def _names(self, pool: str, keys: Sequence[str]) -> list[str]:
        if pool not in self._prefixes:
            config, found = self._config, self._pools.get(pool)
            is_shared = config.is_rank_replicated and not _differs_by_rank(pool, found)
            rank = "" if is_shared else f"{config.tp_rank}of{config.tp_size}"
            shape = str(_page_format(found)).encode()
            ranks = f"{config.pp_rank}/{config.attn_cp_rank}/{config.dcp_rank}/{rank}"
            self._prefixes[pool] = f"{pool}/{hashlib.sha256(shape).hexdigest()[:16]}/{ranks}/"
        return [self._prefixes[pool] + key for key in keys]

    def _has_no_bytes(self, pool: str) -> bool:
        """Whether this is the KV pool of a hybrid model whose other pools hold all bytes."""
        return pool == _KV and getattr(self._pools.get(_KV), "kv_buffer", True) is None

    def _names_in_prompt(self, pool: str, keys: Sequence[str], extra_info: Any) -> list[str]:
        """Like `_names`, and notes the earlier pages of the prompt if SGLang passes them."""
        names = self._names(pool, keys)
        if earlier := getattr(extra_info, "prefix_keys", None):
            self._store.prompts.add(self._names(pool, earlier) + names)
        return names

    def _exists(self, pool: str, keys: Sequence[str], extra_info: Any = None) -> list[bool]:
        if self._has_no_bytes(pool):
            return [True] * len(keys)
        return self._store.exists(self._names_in_prompt(pool, keys, extra_info))

    def _pages(
        self, pool: str, keys: Sequence[str], indices: Any, extra_info: Any, is_get: bool
    ) -> list[bool]:
        if not keys or self._has_no_bytes(pool):
            return [True] * len(keys)
        names = self._names_in_prompt(pool, keys, extra_info)
        try:
            return self._move(self._pools[pool], names, indices, is_get)
        except Exception as error:  # SGLang would give up the other pools' pages too
            return self._store.missed(len(keys), error)

    def _move(self, pool: Any, names: Sequence[str], indices: Any, is_get: bool) -> list[bool]:
        try:
            addresses, sizes = pool.get_page_buffer_meta(indices)[:2]
        except NotImplementedError:
            # Such as a Mamba pool with the side states of n-gram layers.
            return self._move_copies(pool, names, indices, is_get)
        buffers = [_at(int(address), int(size)) for address, size in zip(addresses, sizes)]
        values = _by_page(buffers, len(names))
        return self._store.get(names, values) if is_get else self._store.put(names, values)

    def _move_copies(
        self, pool: Any, names: Sequence[str], indices: Any, is_get: bool
    ) -> list[bool]:
        starts = [slots[0] for slots in _by_page(indices.tolist(), len(names))]
        if not is_get:
            pages = [pool.get_data_page(start, flat=True).contiguous() for start in starts]
            return self._store.put(names, [_bytes_of(page) for page in pages])
        pages = [pool.get_dummy_flat_data_page() for _ in starts]
        found = self._store.get(names, [_bytes_of(page) for page in pages])
        for start, page, is_found in zip(starts, pages, found):
            if is_found:
                pool.set_from_flat_data_page(start, page)
        return found

    def batch_exists(self, keys: Sequence[str], extra_info: Any = None) -> int:
        """The number of leading pages that are stored."""
        return _leading(self._exists(_KV, keys, extra_info))

    def batch_get_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> Any:
        """Reads pages into the host pool, and says of each whether it was found."""
        return self._pages(_KV, keys, host_indices, extra_info, is_get=True)

    def batch_set_v1(self, keys: list[str], host_indices: Any, extra_info: Any = None) -> Any:
        """Stores pages of the host pool, and says of each whether it is stored."""
        return self._pages(_KV, keys, host_indices, extra_info, is_get=False)

    def batch_exists_v2(
        self, keys: Sequence[str], pool_transfers: Any = None, extra_info: Any = None
    ) -> Any:
        """The prefixes that can be restored, by the hit policy of each pool."""
        pages = self.batch_exists(keys, extra_info)
        hits, restorable = {_KV: pages} if pages else {}, set(range(1, pages + 1))
        for transfer in pool_transfers or ():
            ends = _ends(transfer, self._exists(str(transfer.name), keys[:pages], extra_info))
            if ends:
                hits[transfer.name] = max(ends)
            restorable &= set(ends)
        return PoolTransferResult(max(restorable, default=0), hits, sorted(restorable))

    def batch_get_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        """`batch_get_v1` for several pools."""
        return self._transfer(transfers, extra_info, is_get=True)

    def batch_set_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        """`batch_set_v1` for several pools."""
        return self._transfer(transfers, extra_info, is_get=False)

    def _transfer(self, transfers: Any, extra_info: Any, is_get: bool) -> dict[str, list[bool]]:
        results: dict[str, list[bool]] = {}
        for transfer in transfers:
            pool, keys = str(transfer.name), transfer.keys or []
            done = self._pages(pool, keys, transfer.host_indices, extra_info, is_get)
            results.setdefault(transfer.name, []).extend(done)
        return results

    def exists(self, key: str) -> bool:
        """Whether a page is stored."""
        return self._exists(_KV, [key])[0]

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        """Reads a page into a tensor and returns that, or None."""
        return self.batch_get([key], [target_location])[0]

    def batch_get(self, keys: Any, target_locations: Any = None, target_sizes: Any = None) -> Any:
        """`get` for several pages."""
        found = self._store.get(self._names(_KV, keys), [_bytes_of(t) for t in target_locations])
        return [target if is_found else None for target, is_found in zip(target_locations, found)]

    def set(
        self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None
    ) -> bool:
        """Stores a tensor as a page."""
        return self.batch_set([key], [value])

    def batch_set(
        self, keys: Any, values: Any = None, target_locations: Any = None, target_sizes: Any = None
    ) -> bool:
        """`set` for several pages. Returns whether all are stored."""
        pages = [_bytes_of(value.contiguous()) for value in values]
        return all(self._store.put(self._names(_KV, keys), pages))

    def clear(self) -> None:
        """Refuses: engines share the cache, and SGLang also calls this when one changes role."""
        cache = self._options["cache"]
        raise InvalidError(
            f"cache '{cache}' was not cleared, because other engines may use it: give new weights "
            f'a new "revision" in the layout, or run `mneme cache clear {cache}`'
        )

    def close(self) -> None:
        """Ends the connections. The pages stay."""
        if self._opened is not None:
            self._opened.close()


def _page_format(pool: Any) -> list[Any]:
    """What the bytes of a pool's pages depend on."""
    fields = [getattr(pool, field, None) for field in _POOL_FIELDS]
    fields += [getattr(pool, field) for field in _STATE_FIELDS if hasattr(pool, field)]
    return fields + [state.dtype for state in getattr(pool, "slot_state_device_tensors", ())]


def _differs_by_rank(name: str, pool: Any) -> bool:
    """Whether the ranks of a model with replicated KV pages still have their own in this pool."""
    has_heads = any(base.__name__ == "MHATokenToKVPoolHost" for base in type(pool).__mro__)
    return name == "mamba" or (name in ("draft", "draft_swa") and has_heads)


def _by_page(parts: list[Any], pages: int) -> list[list[Any]]:
    each, rest = divmod(len(parts), pages)
    if rest or not each:
        raise InvalidError(f"a pool has {len(parts)} buffers or slots for {pages} pages")
    return [parts[first : first + each] for first in range(0, len(parts), each)]


def _at(address: int, size: int) -> Any:
    return np.frombuffer(memoryview((ctypes.c_ubyte * size).from_address(address)), np.uint8)


def _bytes_of(tensor: torch.Tensor) -> Buffers:
    return [tensor.detach().view(-1).view(torch.uint8).numpy()]


def _leading(found: Sequence[bool]) -> int:
    return found.index(False) if False in found else len(found)


def _ends(transfer: Any, found: Sequence[bool]) -> Sequence[int]:
    """The lengths of the prefixes for which a pool has what it needs."""
    policy = getattr(transfer.hit_policy, "value", transfer.hit_policy)
    if policy == "all_pages":
        return range(1, _leading(found) + 1)
    if policy == "trailing_pages":
        window = max(1, len(transfer.keys or ()))
        return [end for end in range(1, len(found) + 1) if all(found[max(0, end - window) : end])]
    if policy == "block_groups":
        # The last page of each block has the block's key.
        block = max(1, transfer.block_pages)
        return range(block, _leading(found[block - 1 :: block]) * block + 1, block)
    raise InvalidError(f"pool '{transfer.name}' has the unknown hit policy '{policy}'")
