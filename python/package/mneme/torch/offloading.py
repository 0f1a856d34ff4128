"""`offload`: moves the embeddings of any model into tables."""

from __future__ import annotations

import collections
import contextlib
import functools
import logging
import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from mneme.client import Client
from mneme.errors import InvalidError
from mneme.table import Table
from mneme.torch import filling, initializers, naming
from mneme.torch.modules import table_modules
from mneme.torch.ranks import Ranks, together
from mneme.torch.replacements import has_hooks, replacement, warn_of_calls
from mneme.torch.wrappers import plain_name, torchrec_adapter

_KINDS = (nn.Embedding, nn.EmbeddingBag)

_log = logging.getLogger("mneme")


def offload(
    model: nn.Module,
    client: Client,
    prefix: str = "",
    *,
    optimizer: str | None = "adagrad",
    options: Mapping[str, float | str] | None = None,
    filter: Callable[[str, nn.Module], bool] | None = None,
    process_group: Any = None,
    **table_options: Any,
) -> dict[str, Table]:
    """Replaces a model's embeddings in place by modules of tables. Returns each module's table.

    Prefer `attach`, with which the tables stay parameters of the model.

    It takes each `nn.Embedding` and `nn.EmbeddingBag`, or those for which `filter(name, module)`
    is true. A TorchRec `EmbeddingBagCollection` becomes one module if all its bags are taken.
    Embeddings that share a weight share a table. A warning names those that a table cannot replace.

    A table has its module's name after `prefix`. `optimizer`, `options` and `table_options` are
    those of `Client.create_table`, but a table is dense by default. A new table gets the module's
    weights, or on the meta device their distribution. A table that exists keeps its rows.

    Call it on all ranks, before making optimizers and `DistributedDataParallel`. The lowest rank
    that has a table fills it. Raises `InvalidError` if a table exists and does not fit.
    """
    naming.check_arguments(client, prefix, optimizer)
    groups = _pick(model, filter)
    names = naming.table_names(prefix, [next(iter(group)) for group in groups])
    firsts = {name: next(iter(group.values())) for name, group in zip(names, groups)}
    ranks = Ranks.of(process_group, (own.device for own in model.parameters() if not own.is_meta))
    earlier = {name for own in ranks.gather(names)[: ranks.rank] for name in own} if ranks else ()
    given = {"kind": "dense", "optimizer": optimizer, "options": options, **table_options}
    with together(ranks, "offload"):
        own = {name: module for name, module in firsts.items() if name not in earlier}
        _create(model, client, own, given)
    tables = {name: client.table(name) for name in names}
    for name, table in tables.items():
        _check_fit(name, found := table.describe(), firsts[name], given)
        for option in ("kind", "durability"):
            if (
                table_options.get(option) not in (None, found[option])
                and found["state"] != "sealed"
            ):
                line = f"table '{name}' exists, and keeps its {option} {found[option]}"
                warnings.warn(f"{line}: for another, give offload another prefix", stacklevel=2)
    _replace(model, {old: tables[name] for name, own in zip(names, groups) for old in own.values()})
    if tables:
        _log.warning(
            "offload: the rows are not in model.parameters(), so regularizers, freezing, "
            "schedulers and the settings of the model's optimizer miss them; with "
            "mneme.torch.attach they are"
        )
    return {module: tables[name] for name, group in zip(names, groups) for module in group}


def _pick(model: nn.Module, filter: Any) -> list[dict[str, nn.Module]]:
    """The modules to replace, by name, in a group for each weight."""
    if isinstance(model, _KINDS):
        raise TypeError("offload replaces the modules inside a model: wrap it in nn.Sequential")
    picked, holders = {}, collections.defaultdict(list)
    for path, module in model.named_modules():
        name = plain_name(model, path)
        if isinstance(module, nn.parallel.DistributedDataParallel):
            raise TypeError("call offload before you wrap the model in DistributedDataParallel")
        if isinstance(module, _KINDS) and (filter is None or filter(name, module)):
            picked[name] = module
        for tensor in (*module.parameters(recurse=False), *module.buffers(recurse=False)):
            holders[_memory(tensor)].append((name, tensor))
    skipped = {name: why for name, module in picked.items() if (why := _obstacle(module))}
    free = {name: module for name, module in picked.items() if name not in skipped}
    groups: dict[int, dict[str, nn.Module]] = {}
    for name, module in free.items():
        memory, view = _memory(module.weight), _view(module.weight)
        tied = [other for other, own in holders[memory] if other not in free or _view(own) != view]
        if tied:
            skipped[name] = f"its weight is tied to {tied[0] or 'the model'}"
        else:
            groups.setdefault(memory, {})[name] = module
    taken = [name for group in groups.values() for name in group]
    if wide := [name for name in taken if free[name].weight.dtype == torch.float64]:
        line = f"offload rounds the weights of {', '.join(wide)}"
        warnings.warn(f"{line}: f32 is the widest dtype of a table", stacklevel=3)
    if skipped:
        listed = ", ".join(f"{name} ({why})" for name, why in skipped.items())
        warnings.warn(f"offload leaves these modules in torch: {listed}", stacklevel=3)
    elif not groups and not any(table_modules(model)):
        warnings.warn("offload has found no nn.Embedding or nn.EmbeddingBag to take", stacklevel=3)
    return list(groups.values())


def _memory(tensor: torch.Tensor) -> int:
    """Equal for tensors that share memory, also on the meta device."""
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    return int(tensor.untyped_storage()._cdata) if is_plain else id(tensor)


def _view(tensor: torch.Tensor) -> object:
    return tensor.storage_offset(), tensor.shape, tensor.stride()


def _obstacle(module: nn.Module) -> str | None:
    """Why a table would not compute what the module does."""
    if not any(getattr(module.forward, "__func__", None) is kind.forward for kind in _KINDS):
        return "it has its own forward"
    if module.max_norm is not None:
        return "it has max_norm"
    if module.scale_grad_by_freq:
        return "it has scale_grad_by_freq"
    if list(module.state_dict()) != ["weight"] or type(module.weight) is not nn.Parameter:
        return "it has other state than a plain weight"
    weight_hooks = module.weight._backward_hooks or module.weight._post_accumulate_grad_hooks
    return "it has hooks" if weight_hooks or has_hooks(module) else None


def _create(
    model: nn.Module, client: Client, modules: Mapping[str, nn.Module], given: dict[str, Any]
) -> None:
    """Creates and fills the tables that do not exist, if those that exist fit."""
    for name, module in modules.items():
        with contextlib.suppress(*filling.ABSENT):
            _check_fit(name, client.describe(name), module, given)
    initialize, kept = torchrec_adapter().initializers(model) if torchrec_adapter() else {}, []
    for name, module in modules.items():
        rows, dim = module.weight.shape
        sizes = {"dim": dim, "rows" if given["kind"] == "dense" else "expected_rows": rows}
        init = given.get("init") or initializers.of_module(
            name, module, initialize.get(module), "offload"
        )
        options = {"seed": torch.initial_seed(), **sizes, **given, "init": init}
        fill = functools.partial(filling.fill, module.weight, module.padding_idx)
        if not filling.open_or_fill(client, name, options, fill)[1]:
            kept.append(name)
    if kept:
        _log.warning("offload: these tables exist, and keep their rows: %s", ", ".join(kept))


def _check_fit(name: str, found: Any, module: nn.Module, given: dict[str, Any]) -> None:
    """Raises if a table, which somebody else may have created, is not what `offload` would make."""
    rows, dim = module.weight.shape
    pairs = {"dim": (found["dim"], dim), "key_type": (found["key_type"], "u64")}
    if found["kind"] == "dense":
        pairs["rows"] = found["rows"], rows
    if found["state"] != "sealed" and module.weight.requires_grad and given["optimizer"]:
        pairs["optimizer"] = found["optimizer"]["name"], given["optimizer"]
        for option, value in (given["options"] or {}).items():
            has = found["optimizer"]["options"].get(option)
            if option != "lr" and not filling.is_same(has, value):
                pairs[option] = has, value
    for what, (has, wanted) in pairs.items():
        if has != wanted:
            raise InvalidError(
                f"table '{name}' exists with {what} {has}, not {wanted}: drop it, or give "
                "offload another prefix"
            )


def _replace(model: nn.Module, tables: Mapping[nn.Module, Table]) -> None:
    new = torchrec_adapter().collections(model, tables) if torchrec_adapter() else {}
    for parent in list(model.modules()):
        for name, old in list(parent._modules.items()) if parent not in new else ():
            if old in tables and old not in new:
                users = [other for other, table in tables.items() if table is tables[old]]
                new[old] = replacement(old, tables[old], users)
                warn_of_calls(old, new[old])
            if old in new:
                setattr(parent, name, new[old])
    for old, table in tables.items():
        if old.weight.requires_grad:
            old.weight.register_hook(functools.partial(_warn_of_gradient, table.name))


def _warn_of_gradient(table: str, _: torch.Tensor) -> None:
    warnings.warn(
        f"the model still uses the weight that table '{table}' has replaced, for example to "
        "regularize it, and that does not reach the table: use the module's output, or "
        "mneme.torch.attach",
        stacklevel=1,
    )
