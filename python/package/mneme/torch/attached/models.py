"""`attach` and `detach`."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import secrets
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from multiprocessing.reduction import ForkingPickler
from typing import Any, Literal, TypeVar

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from mneme import words
from mneme.bundles import BundleVersion
from mneme.client import Client
from mneme.errors import InvalidError, MnemeError, QuotaError, TableStateError
from mneme.table import Table
from mneme.torch import batches, filling, initializers, naming, private, requests, streams
from mneme.torch.attached import parallel, rules, state_dicts, steps
from mneme.torch.attached.attachment import AttachError, Attachment, is_restarted, some_of
from mneme.torch.attached.gradient import RowGradient
from mneme.torch.attached.remote import Remote, may_assign_data
from mneme.torch.attached.stores import Local, Rows
from mneme.torch.attached.weight import Weight, attached, move_views, rows_of
from mneme.torch.ranks import Ranks, together
from mneme.torch.wrappers import BeforeScripting, embeddings, torchrec_adapter

M = TypeVar("M", bound=nn.Module)

#: The options of `create_table` that follow from the module, or that a weight cannot have.
_FIXED = ("rows", "dim", "planes", "key_type", "padding_key", "engram", "exist_ok")

_DENSE_ROWS_MAX = 1 << 48

#: The prefixes that this process has attached with `fresh=True`.
_begun: set[str] = set()


def attach(
    model: nn.Module,
    client: Client,
    prefix: str | BundleVersion,
    *,
    filter: Callable[[str, nn.Module], bool] | None = None,
    limit: int = 256 << 20,
    fresh: bool = False,
    overwrite: bool = False,
    serve: bool = False,
    save_rows: bool = True,
    kind: Literal["dense", "hashed"] = "dense",
    optimizer: str | None = None,
    options: Mapping[str, float | str] | None = None,
    process_group: Any = None,
    overlap: bool = False,
    pool_at_nodes: bool = False,
    **table_options: Any,
) -> dict[str, Table]:
    """Moves the weights of a model's embeddings into tables. Returns each module's table.

    It takes each `nn.Embedding` and `nn.EmbeddingBag`, or those for which `filter(name, module)`
    is true. The modules stay, and each weight stays a parameter, which the model's own optimizer
    trains. An operation that needs more than `limit` bytes of a table raises `AttachError`.

    A table has its module's name after `prefix`. A new one gets the module's weights, or on the
    meta device their distribution. One that exists keeps its rows, and takes only gradients:
    `overwrite=True` lets `load_state_dict` and other writes change it, and `fresh=True` drops it
    first. With `serve=True` no table is created or changed, and `prefix` is a version of a
    bundle. With `save_rows=False` a `state_dict` leaves the rows out.

    `kind`, `optimizer`, `options` and `table_options` are those of `Client.create_table`. A
    "hashed" table takes any 64-bit id, and has rows only for those that were trained. It also takes
    strings, as their `mneme.string_keys`. By default a table gets the rule of torch's optimizer at
    the first step. Call it on all ranks of `process_group`, before `DistributedDataParallel`. If it
    raises, the model is as it was.

    `overlap` is that of `Optimizer`, and `pool_at_nodes` that of `EmbeddingBag`.
    """
    private.check()
    version = prefix if isinstance(prefix, BundleVersion) else None
    prefix = prefix.prefix if isinstance(prefix, BundleVersion) else prefix
    if version is not None and not serve:
        raise ValueError("a bundle's version needs serve=True: to train, give its prefix")
    if serve and version is None:
        raise ValueError(
            "serve=True takes a bundle's version, not a prefix: ship the model with "
            "mneme.torch.publish_bundle, and serve it with mneme.torch.serve"
        )
    naming.check_arguments(client, prefix, optimizer)
    if serve and (fresh or overwrite):
        raise ValueError("serve=True changes no table: leave fresh and overwrite out")
    if fixed := [name for name in table_options if name in _FIXED]:
        raise TypeError(f"attach takes no {fixed[0]}: for such a table use mneme.torch.Embedding")
    if unknown := set(table_options) - set(inspect.signature(Client.create_table).parameters):
        raise TypeError(f"attach() got an unexpected keyword argument '{min(unknown)}'")
    if not isinstance(limit, (int, float)) or limit < 0:
        raise ValueError(f"limit is {limit!r:.60}: give a number of bytes")
    if kind not in ("dense", "hashed"):
        raise ValueError(f'kind is {kind!r:.60}: give "dense" or "hashed"')

    given = {"optimizer": optimizer, "options": options, **table_options}
    if words.dtype(given.get("dtype", "f32")) != "f32" and not given.get("master"):
        given.setdefault("rounding", "stochastic")  # its optimizer may come with the first step
    flags = fresh, overwrite, serve, save_rows
    attachment = Attachment(client, prefix, limit, *flags, process_group, kind == "hashed", given)
    attachment.overlap, attachment.pool_at_nodes = overlap, pool_at_nodes
    picked = _pick(model, filter)
    for path, module in picked.items() if kind == "dense" and not serve else ():
        if len(module.weight) > _DENSE_ROWS_MAX:
            line = f"{path or 'the embedding'} has more rows than a dense table can have"
            raise InvalidError(f'{line}: give attach kind="hashed"')
    firsts = {module.weight: path for path, module in reversed(picked.items())}
    paths = [path for path in picked if path in firsts.values()]
    modules = {}
    for path, name in zip(paths, naming.table_names(prefix, paths)):
        if version is not None:
            name = (table := version[name[len(prefix) + 1 :]]).name  # it may be reused
            attachment.opened[name] = table
        if rows := rows_of(picked[path].weight):
            _check_repeated(rows, name, attachment)
        else:
            modules[rows := Rows(attachment, name, picked[path].weight)] = picked[path]
            rows.padding_idx = picked[path].padding_idx
    options = rules.with_step(optimizer, options or {}) if optimizer else options
    _move(model, attachment, modules, {**given, "options": options})

    _install_hooks(model)
    requests.probe(rows.source for rows in modules if serve)
    if version is None:  # a server attaches those in a thread, perhaps during a step
        steps.embeddings.update({own: own.weight.store.name for own in picked.values()})
    for rows in modules:
        parallel.watch(attachment, rows.weight)
        rows.weight.requires_grad &= not rows.is_served
    if save_rows and (large := [own.name for own in modules if not (own.fits() or own.is_served)]):
        attachment.unless_loaded.append(
            f"attach: a state_dict or stock checkpoint cannot hold {some_of(large)}, hashed or "
            f"over the limit of {limit} B: {state_dicts.HOW_TO_SAVE}"
        )
    for rows in (own for own in modules if own.is_hashed and isinstance(own.padding_idx, int)):
        if rows.count / 2 <= (index := rows.padding_idx or 0) < rows.count - 1:
            attachment.say_once(
                f"attach: the padding of table '{rows.name}' is the id {index}: if the ids have "
                f"{index - rows.count} for padding, set the module's padding_idx to that now"
            )
    names = {path: own.weight.store.name for path, own in picked.items()}
    return {
        at: attachment.opened.get(own) or Table(client, own, False) for at, own in names.items()
    }


def _pick(model: nn.Module, filter: Any) -> dict[str, nn.Module]:
    if not isinstance(model, nn.Module):
        raise TypeError(f"{model!r:.60} is not an nn.Module: call attach(model, client, prefix)")
    if any(isinstance(own, nn.parallel.DistributedDataParallel) for own in model.modules()):
        raise TypeError("call attach before you wrap the model in DistributedDataParallel")
    picked, skipped = {}, []
    for path, module in embeddings(model):
        if filter is None or filter(path, module):
            if why := _obstacle(model, private.own_parameter(module, "weight")):
                skipped.append(f"{path} ({why})")
            else:
                picked[path] = module
    if wide := [path for path, own in picked.items() if own.weight.dtype == torch.float64]:
        line = f"attach rounds the weights of {', '.join(wide)}"
        warnings.warn(f"{line}: f32 is the widest dtype of a table", stacklevel=3)
    if skipped:
        warnings.warn(f"attach leaves these modules in torch: {', '.join(skipped)}", stacklevel=3)
    elif not picked:
        warnings.warn("attach has found no nn.Embedding or nn.EmbeddingBag to take", stacklevel=3)
    return picked


def _obstacle(model: nn.Module, weight: Any) -> str | None:
    if rows_of(weight):
        return None
    if type(weight) is not nn.Parameter or not (weight.is_floating_point() and weight.numel()):
        return "its weight is not a plain parameter of floats"
    if not weight.is_meta and private.has_alias(weight):
        for name, other in (*model.named_parameters(), *model.named_buffers()):
            is_plain = type(other) in (torch.Tensor, nn.Parameter) and other.layout == torch.strided
            is_other = is_plain and other is not weight
            if is_other and -other.nbytes < other.data_ptr() - weight.data_ptr() < weight.nbytes:
                return f"it shares memory with {name}"
    return None


def _check_repeated(rows: Rows, name: str, new: Attachment) -> None:
    """A repeated `attach` may change only `overwrite`, `save_rows` and `limit`."""
    old = rows.attachment
    if new.fresh or (name, new.client, new.serve) != (rows.name, old.client, old.serve):
        raise AttachError(
            f"the model is attached to table '{rows.name}' already: call mneme.torch.detach, or "
            "build a new model"
        )
    old.overwrite, old.save_rows, rows.limit = new.overwrite, new.save_rows, new.limit


def _move(
    model: nn.Module, attachment: Attachment, modules: dict[Rows, nn.Module], given: dict[str, Any]
) -> None:
    attachment.tables, devices = list(modules), [own.weight.device for own in modules.values()]
    ranks = None if attachment.serve else Ranks.of(attachment.process_group, devices)
    if ranks:
        parallel.check_same([rows.name for rows in modules], ranks)
    with contextlib.ExitStack() as undo:
        with together(ranks, "attach"):
            inits = {} if attachment.serve else _inits(model, modules, given.get("init"))
            plain = {
                rows: undo.enter_context(_without_storage(rows, own.weight))
                for rows, own in modules.items()
            }
            if not (attachment.serve or attachment.awaits_rank_zero() or (ranks and ranks.rank)):
                _prepare_existing(attachment, list(modules), given)
                for rows, module in modules.items():
                    wanted = rows.table_shape(rows.count) | {"seed": torch.initial_seed()}
                    wanted |= {**given, "init": inits[rows]}
                    fill = functools.partial(filling.fill, plain[rows], module.padding_idx)
                    if filling.open_or_fill(attachment.client, rows.name, wanted, fill)[1]:
                        rows.created_with = wanted
        for rows in () if attachment.awaits_rank_zero() else modules:
            rows.table()


def _inits(model: nn.Module, modules: dict[Rows, nn.Module], given: str | None) -> dict[Rows, str]:
    inits, own = {}, torchrec_adapter().initializers(model) if torchrec_adapter() else {}
    for rows, module in modules.items():
        inits[rows] = given or initializers.of_module(rows.name, module, own.get(module))
        is_guessed = module.weight.is_meta and not given and module not in own
        if is_guessed and (rows.attachment.fresh or not any(_described([rows]))):
            rows.attachment.say_once(
                f"attach: new tables from the meta device get the init {inits[rows]} of "
                "reset_parameters; if the model initializes them otherwise, give attach that init"
            )
    return inits


@contextlib.contextmanager
def _without_storage(rows: Rows, weight: Any) -> Iterator[torch.Tensor]:
    """Makes the weight a table, and gives its values. An exception undoes that."""
    if not weight.is_meta and private.has_alias(weight):
        rows.attachment.say_once(
            "attach: tensors that share memory with a weight, such as an earlier state_dict, keep "
            "their values and do not follow the table"
        )
    with torch.inference_mode(False):
        other = Weight(rows, weight.dtype, "cpu" if weight.is_meta else weight.device)
        other = nn.Parameter(other, weight.requires_grad)
    vars(other).update({**vars(weight), **vars(other)})
    other.grad = None if weight.is_meta else weight.grad
    rows.views.clear()
    _swap(rows, weight, other)
    try:
        yield other
    except BaseException:
        _swap(rows, weight, other)
        if rows.is_created:  # the next call might have other weights
            with contextlib.suppress(MnemeError):
                rows.attachment.client.drop(rows.name)
        raise


def _swap(rows: Rows, weight: torch.Tensor, other: torch.Tensor) -> None:
    """The parameter stays the same object, so that ties and optimizers follow."""
    rows.parameter = None  # torch swaps no tensor that has a weak reference
    try:
        private.swap(weight, other)
    except RuntimeError as error:
        raise AttachError(
            f"the weight of table '{rows.name}' is in use by a view, an output or a compiled "
            "graph: delete those first"
        ) from error
    finally:
        rows.parameter = weakref.ref(weight) if type(weight) is Weight else None


def _described(tables: list[Rows]) -> Iterator[tuple[Rows, dict[str, Any]]]:
    for rows in tables:
        with contextlib.suppress(*filling.ABSENT):
            yield rows, rows.attachment.client.describe(rows.name)


def _prepare_existing(attachment: Attachment, tables: list[Rows], given: dict[str, Any]) -> None:
    """Checks the tables that exist before any is dropped or created."""
    found = dict(_described(tables))
    is_fresh = attachment.fresh and (attachment.prefix in _begun or not is_restarted())
    _begun.update([attachment.prefix] * attachment.fresh)
    for rows, described in found.items():
        if not is_fresh:
            rows.check_fit(described)
            if described["state"] == "lost":
                attachment.say_once(
                    "attach: tables have lost rows; call mneme.torch.load, or load a stock "
                    "checkpoint into a model that is attached under another prefix"
                )
        elif described["generation"] or described.get("protected"):
            raise TableStateError(
                f"table '{rows.name}' is published or protected, so fresh=True does not drop it: "
                "give attach another prefix"
            )
    if is_fresh and found:
        _try_options(tables[0], given)
        for rows in found:
            attachment.client.drop(rows.name)
    elif found:
        line = (
            f"attach: these tables exist, and keep their rows: {some_of([r.name for r in found])}"
        )
        if sealed := [rows.name for rows, own in found.items() if own["generation"]]:
            attachment.say_once(f"{line}; sealed, and so not trained: {', '.join(sealed)}")
        elif all(rows.is_from_meta for rows in found):  # no weights are ignored
            attachment.unless_loaded.append(line)
        else:
            attachment.say_once(line)


def _try_options(like: Rows, given: dict[str, Any]) -> None:
    """Creates and drops a tiny table, so that a wrong option costs no rows."""
    client, name = like.attachment.client, f"{like.name[:100]}.trial-{secrets.token_hex(4)}"
    with contextlib.suppress(QuotaError):  # the tables that are dropped make room
        shape = like.table_shape(min(like.count, given.get("shards") or 1))
        client.create_table(name, **{**shape, **given, "protect": False})
        client.drop(name)


def _install_hooks(model: nn.Module) -> None:
    """Leaves hooks on the modules that have attached weights, and on no others."""
    _install_global_hooks()
    holders = {model.get_submodule(name.rpartition(".")[0]) for name, _ in attached(model)}
    wrap_requests(model)
    for module in model.modules():
        private.remove_state_dict_hooks(
            module, (state_dicts.after_state_dict, state_dicts.before_load)
        )
        if module in holders:
            module.extra_repr = _WithTable(module)
        elif isinstance(vars(module).get("extra_repr"), _WithTable):
            del module.extra_repr
        if module in holders or (holders and module is model):
            module.register_state_dict_post_hook(state_dicts.after_state_dict)
            module.register_load_state_dict_pre_hook(state_dicts.before_load)
            module.__prepare_scriptable__ = BeforeScripting(module, _refuse_script)
        elif isinstance(vars(module).get("__prepare_scriptable__"), BeforeScripting):
            del module.__prepare_scriptable__


def wrap_requests(model: nn.Module, more: Any = (), add_ids: Any = (), plans: Any = None) -> None:
    """Joins the lookups of served tables, of the modules in `more`, and of each collection."""
    sources = dict(more)
    for name, rows in attached(model):
        if rows.attachment.serve:
            sources.setdefault(model.get_submodule(name.rpartition(".")[0]), []).append(rows.source)
    streams.serve(model, [own for of_module in sources.values() for own in of_module])
    collections = {}
    for module in model.modules() if (adapter := torchrec_adapter()) else ():
        if adapter.is_collection(module) and any(
            not r.attachment.serve for _, r in attached(module)
        ):
            collections[module] = _add_features
    requests.wrap(model, sources, collections | dict(add_ids), plans)


def _add_features(prefetch: Any, collection: nn.Module, features: Any) -> None:
    batches.add_ids(prefetch, collection, {collection: features}, True)


class _WithTable:
    """As a module's `extra_repr`, it adds the table. It is weak, as `BeforeScripting` is."""

    def __init__(self, module: nn.Module) -> None:
        self._module = weakref.ref(module)

    def __reduce__(self) -> Any:
        return _WithTable, (self._module(),)

    def __call__(self) -> str:
        module: Any = self._module()
        tables = [f"table='{rows.name}'" for name, rows in attached(module) if "." not in name]
        return ", ".join(filter(None, [type(module).extra_repr(module), *tables]))


def _refuse_script(module: nn.Module) -> None:
    for _, rows in attached(module):
        rows.weight.refuse("torch.jit.script")


@functools.cache
def _install_global_hooks() -> object:
    register_optimizer_step_pre_hook(steps.on_any_step)
    private.allow_in_lists(RowGradient)
    nn.modules.module.register_module_module_registration_hook(parallel.on_submodule)
    nn.modules.module.register_module_parameter_registration_hook(_on_parameter)
    # torch would share the weight's memory with that process.
    remedy = "call attach in that process"
    ForkingPickler.register(Weight, lambda own: own.refuse("sending a weight to a process", remedy))
    return private.on_data_assignment(may_assign_data)


def _on_parameter(module: nn.Module, name: str, new: Any) -> None:
    if isinstance(new, Remote) and isinstance(new.store, Rows) and not rows_of(new):
        new.refuse("a second parameter", "assign the weight itself, or make one of a clone()")
    if (rows := rows_of(private.own_parameter(module, name))) and not rows_of(new):
        rows.weight.refuse(
            "replacing the parameter",
            "call weight.data.copy_(values), or mneme.torch.detach(model) first",
        )


def detach(model: M) -> M:
    """Makes the attached weights plain parameters with their tables' rows, whatever their size.

    Their optimizer goes on with the tables' state. The tables stay. Returns the model.
    """
    for rows in dict.fromkeys(rows for _, rows in attached(model)):
        rows.check_finished()
        weight, attachment, limit = rows.weight, rows.attachment, rows.limit
        rows.limit = math.inf
        try:
            with torch.inference_mode(False):
                plain, gradient = weight.copied(), weight.grad
                with contextlib.suppress(AttachError):  # among ranks it is incomplete
                    plain.grad = gradient.copied() if isinstance(gradient, Remote) else gradient
            internal = vars(nn.Parameter(weight.data))
            vars(plain).update(
                {name: own for name, own in vars(weight).items() if name not in internal}
            )
            _swap(rows, weight, plain)
        except BaseException:
            rows.limit = limit
            raise
        rows.pusher.fence.discard(rows.source)
        move_views(rows, Local(rows, weight.detach()))
        if rows.optimizer and (optimizer := rows.optimizer()):
            steps.fetch_state_of_plain_weights(optimizer)
        for hook in () if attachment.weights else attachment.hooks:
            hook.remove()
    for module in list(steps.embeddings):
        if not rows_of(private.own_parameter(module, "weight")):
            del steps.embeddings[module]
    _install_hooks(model)
    return model
