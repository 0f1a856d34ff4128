"""A whole model as a version of a bundle: `publish_bundle` in a trainer, `serve` in a server."""

from __future__ import annotations

import contextlib
import inspect
import json
import logging
import math
import os
import re
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar, Unpack

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from mneme import bundles, green
from mneme.bundles import BundleVersion, Follower, Names
from mneme.client import Client
from mneme.errors import InvalidError, NoTableError, NotFiniteError, NotPermittedError
from mneme.table import Table
from mneme.torch import (
    batches,
    constants,
    extra_state,
    fence,
    modules,
    naming,
    places,
    private,
    requests,
    streams,
)
from mneme.torch import weights as stored
from mneme.torch.attached.models import attach, wrap_requests
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import rows_of
from mneme.torch.lookup import Source
from mneme.torch.weights import Tensors
from mneme.torch.wrappers import embeddings, plain_name, unwrapped

#: The seconds before a version that could not be loaded is tried again. They double up to the last.
RETRY_S = 1.0, 60.0

#: Begins the names of what a `state_dict` lacks: buffers that are not persistent, and padding rows.
_MORE = "mneme/"

#: The key of the metadata with the digest of the weights, if they are not stored.
_LEFT_OUT = "weights_sha256"

#: The key of the metadata with the modules whose rows are in attached tables.
_ATTACHED = "attached"

#: The modules with parameters or buffers that have been given those of a version.
_loaded: weakref.WeakSet[nn.Module] = weakref.WeakSet()

_log = logging.getLogger("mneme")

M = TypeVar("M", bound=nn.Module)


class _TableOptions(TypedDict, total=False):
    """The options of `Client.publish_all`."""

    through: str | None
    cast: object | None
    quantize: Literal["int8", "int4"] | None
    tier: Literal["auto", "dram", "cxl", "disk"] | None
    nodes: int | None
    replace_previous: bool
    min_rows: int
    shards: int | None
    deadline: float | None


def publish_bundle(
    model: nn.Module,
    name: str,
    *,
    note: str = "",
    label: str | None = None,
    reuse: Names = (),
    number: int | None = None,
    replace_open: bool = False,
    replace_open_after: bundles.Seconds = None,
    without: Names = (),
    force: bool = False,
    weights: Tensors | None = None,
    weights_limit: int = 2 << 30,
    **options: Unpack[_TableOptions],
) -> int:
    """Publishes a model's tables and dense weights as one version of a bundle, for `serve`.

    Returns the version's number. Call it between two steps, on one rank. If it fails, the version
    is discarded. An attached table has its module's name in the version, and the table of a module
    of mneme has its own.

    `weights` replaces the model's `dense_state_dict`, such as by an average. Of weights over
    `weights_limit` bytes only a checksum is stored, and servers must be given them. `options` are
    those of `Client.publish_all`, such as `quantize`, and apply to the tables alone. The others are
    those of `Client.begin_bundle`; `force` also allows a NaN among the weights.
    """
    if not isinstance(model, nn.Module):
        raise TypeError(f"{model!r:.60} is not an nn.Module: call publish_bundle(model, name)")
    model = unwrapped(model)
    sources = _all_sources(model)
    if not sources:
        raise ValueError("the model has no table: call mneme.torch.attach first")
    client = next(iter(sources.values())).table._client
    if len({own.identity[0] for own in sources.values()}) > 1:
        raise ValueError("the model has tables in several clusters, but a bundle needs just one")
    known = set(inspect.signature(Client.publish_all).parameters) - {"self", "sources"}
    if unknown := options.keys() - known:
        raise TypeError(f"publish_bundle() got an unexpected keyword argument '{min(unknown)}'")
    fence.check_now(places.sources(model).values())
    places.finish_steps(model, "publish")
    rows = _rows_of_weights(model, weights, weights_limit, force)

    more: dict[str, Any] = {"number": number, "replace_open": replace_open, "force": force}
    more |= {"replace_open_after": replace_open_after, "without": without}
    with client.begin_bundle(name, note=note, label=label, reuse=reuse, **more) as new:
        tables = _tables(model, new.prefix)
        for short in (own.partition("@")[0] for own in bundles.listed(reuse)):
            tables.pop(f"{new.prefix}.{short}", None)
        if tables:
            client.publish_all(tables, **options)
        replicas = max(own.table.describe()["replicas"] for own in sources.values())
        stored.store(client, f"{new.prefix}.{stored.TABLE}", rows, replicas)
        fence.check_now(places.sources(model).values())
    return new.number


def _all_sources(model: nn.Module) -> dict[str, Source]:
    return places.sources(model) | places.sources(model, sealed=True)


def _paths(model: nn.Module) -> dict[Rows, str]:
    """The first module of each attached table."""
    return {rows: path for path, rows in reversed(places.attached(model).items())}


def _short_name(table: Table) -> str:
    """Its name without a tenant and without the prefix of a version."""
    return re.sub(r"^[^.]+\.\d+\.", "", table.name.rpartition("/")[2])


def _tables(model: nn.Module, prefix: str) -> dict[str, Table]:
    """Each table of the model, by its name under `prefix`."""
    paths = _paths(model)
    tables = dict(zip(naming.table_names(prefix, [*paths.values()]), (r.table() for r in paths)))
    for table in (own.table for _, part in modules.table_modules(model) for own in part.sources):
        short = _short_name(table)
        if (other := tables.setdefault(f"{prefix}.{short}", table)).name != table.name:
            line = f"tables '{other.name}' and '{table.name}' would both be '{short}' in a version"
            raise InvalidError(f"{line}: give one of them another name")
    return tables


def _buffers(model: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """The buffers that a `state_dict` leaves out: the stored name, the module and the attribute."""
    for path, module in model.named_modules():
        for own in private.unsaved_buffers(module):
            if getattr(module, own) is not None:
                yield f"{_MORE}{plain_name(model, path)}.{own}", module, own


def _rows_of_weights(model: nn.Module, given: Tensors | None, limit: int, force: bool) -> Any:
    state = modules.dense_state_dict(model) if given is None else given
    state = {plain_name(model, name): own for name, own in state.items()}
    parameters = {
        plain_name(model, name): own for name, own in model.named_parameters("", True, False)
    }
    state = {name: own for name, own in state.items() if not rows_of(parameters.get(name))}
    more = {name: getattr(module, own) for name, module, own in _buffers(model)}
    more |= extra_state.to_tensors(extra_state.take(state))
    for place, source in _all_sources(model).items():
        more |= {} if source.padding is None else {_MORE + place: source.padding_row}
    stored.check(state | more)
    for name in parameters.keys() & state.keys():
        if state[name].element_size() > 1 and not state[name].isfinite().all():
            line = f"parameter '{name}' has a NaN or an infinity"
            if not force:
                raise NotFiniteError(f"{line}: give force=True if that is meant")
            _log.warning("%s, and is published because of force=True", line)
    metadata = {_ATTACHED: json.dumps(sorted(_paths(model).values()))}
    more |= constants.of(model, limit)
    if sum(own.nbytes for own in state.values()) <= limit:
        return stored.to_rows(state | more, metadata)
    _log.warning("the dense weights are over %d B: give them to each server's serve()", limit)
    return stored.to_rows(more, metadata | {_LEFT_OUT: stored.digest(state)})


class ModelVersion(NamedTuple, Generic[M]):
    """A model with the version that its rows and weights are from."""

    model: M
    version: BundleVersion


class Served(Generic[M]):
    """The model of a pinned version or of a label: `serve` makes one. Threads may share it.

    Calling it calls the current model. For several calls within one request, take `current()`.
    """

    def __init__(
        self,
        bundle: bundles.Bundle,
        load: Callable[[BundleVersion], tuple[nn.Module, Any]],
        fallback: bool = False,
    ) -> None:
        """`load` returns the model of a version, and what is called in its place."""
        self._name, self._load = bundle._name, load
        #: Both are `None` once it is closed.
        self._bundle: bundles.Bundle | None = bundle
        self._current: ModelVersion[M] | None = None
        #: The modules that have been loaded and not released, the newest last.
        self._models: list[nn.Module] = []
        #: The version that could not be loaded, why, the time of the next try, and the wait for it.
        self._failed: tuple[int, str, float, float] | None = None
        version = bundle.current()
        try:
            self._switch_to(version)
        except Exception as error:  # the program's own code runs here
            earlier = _earlier(bundle, version)
            if earlier is not None and not fallback and isinstance(error, InvalidError):
                error.args = (f"{error}; or give fallback=True to start from {earlier.number}",)
            if earlier is None or not fallback:
                raise
            self._switch_to(earlier)
            self._note_failure(version, earlier, error, RETRY_S[0])
        #: Lets one thread of a forked child load the model. A parent's lock might be held for good.
        self._first_calls: dict[int, threading.Lock] = {}
        bundle._served = weakref.ref(self)
        self._follower = Follower(bundle._name, self._follow)
        self._follower.start()

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self.current().model(*arguments, **options)

    def __repr__(self) -> str:
        current = self._current
        state = "closed" if current is None else f"at {current.version.number}"
        return f"<mneme.torch.Served '{self._name}' {state}>"

    def __enter__(self) -> Served[M]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops following the label, and frees the model, so that `prune` may drop its version.

        Requests that have begun end as usual, and later ones raise `InvalidError`. The client stays
        open. The end of a `with` calls it.
        """
        self._bundle = self._current = None
        self._release(keep=0)

    def _switch_to(self, version: BundleVersion) -> None:
        model, prepared = self._load(version)
        self._models.append(model)
        self._current, self._failed = ModelVersion(prepared, version), None
        self._release(keep=1)

    def _release(self, keep: int) -> None:
        with contextlib.suppress(IndexError):  # `close` may run beside the follower
            while len(self._models) > keep:
                requests.release(self._models.pop(0))
        streams.release_graphs()

    def _closed(self) -> InvalidError:
        return InvalidError(f"the served model '{self._name}' is closed: call serve again")

    def current(self) -> ModelVersion[M]:
        """The model for one request, and its version. Only the first call after a fork does I/O."""
        if not self._follower.is_started():  # a forked child, whose model may be old by now
            with green.holding(self._first_calls.setdefault(os.getpid(), threading.Lock())):
                if not self._follower.is_started():
                    self._follow()
                    self._follower.start()
        if (current := self._current) is None:
            raise self._closed()
        return current

    @property
    def fault(self) -> str | None:
        """Why it keeps its model although the label has moved or was removed, or `None`."""
        failed, bundle = self._failed, self._bundle
        if bundle is None:
            return None
        return bundle.fault if failed is None else failed[1]

    def _follow(self) -> None:
        bundle, current = self._bundle, self._current
        if bundle is None or current is None:
            raise self._closed()  # which ends the thread
        version, old = bundle.current(), current.version
        if self._failed is not None and self._failed[0] != version.number:
            self._failed = None
        *_, due, wait = self._failed or (-math.inf, RETRY_S[0] / 2)
        if (version.number, version._ids) == (old.number, old._ids) or time.monotonic() < due:
            return
        try:
            self._switch_to(version)
        except Exception as error:  # the program's own code runs here
            self._note_failure(version, old, error, min(2 * wait, RETRY_S[1]))
        if self._bundle is None:  # it was closed during the load
            self.close()

    def _note_failure(
        self, version: BundleVersion, old: BundleVersion, error: Exception, wait: float
    ) -> None:
        why = f"version {version.number} cannot be loaded: {type(error).__name__}: {error}"
        is_known = self._failed is not None and self._failed[1] == why
        self._failed = version.number, why, time.monotonic() + wait, wait
        if not is_known:
            _log.warning("%s stays with version %d: %s", self._name, old.number, why)


def _earlier(bundle: bundles.Bundle, live: BundleVersion) -> BundleVersion | None:
    """The version that was live before. After a rollback, `previous` is the withdrawn one."""
    name, _, label = bundle._name.partition("@")
    if label in ("", "live"):
        with contextlib.suppress(NoTableError):
            previous = bundle._client.bundle(f"{name}@previous").current()
            return previous if previous.number < live.number else None
    return None


def _when_published(client: Client, name: str, wait: float) -> bundles.Bundle:
    until = time.monotonic() + wait
    while True:
        try:
            return client.bundle(name)
        except (NoTableError, NotPermittedError) as error:  # only an admin hears that there is none
            if time.monotonic() >= until:
                error.args = (f"{error}; if it is yet to be published, give serve a longer `wait`",)
                raise
        time.sleep(max(0, min(RETRY_S[0], until - time.monotonic())))


def serve(
    build: Callable[..., M],
    client: Client,
    name: str,
    *,
    device: torch.device | str = "cpu",
    weights: Tensors | Callable[[BundleVersion], Tensors] | None = None,
    prepare: Callable[[M], object] | None = None,
    limit: int = 256 << 20,
    fallback: bool = False,
    wait: float = 0,
    ids: Callable[..., batches.IdsByModule] | None = None,
    pool_at_nodes: bool = False,
) -> Served[M]:
    """The model of "ranker@5000", or one that follows "ranker@live" and swaps between requests.

    `build()` makes a new plain model, whose embeddings get no memory. If it needs an argument, it
    gets the `BundleVersion`, for its note or its tables. The model then gets that version's rows
    and dense weights, in its own dtypes, and is in `eval()` mode without gradients.
    `prepare(model)` may warm it, or return what is called instead, as `torch.compile` does. `limit`
    and `pool_at_nodes` are those of `attach`.

    From its first requests the model learns where the ids lie among the arguments, and then makes
    one pull for each. If it computes its ids, give `ids`: it takes the arguments of `forward`, and
    returns the ids by module, as the function of `prefetch` does.

    Ids on the model's GPU are looked up on its stream, so a CUDA graph can capture a request. The
    graph keeps that version. After its replays, call `check_graphs`.

    A version that has no dense weights needs `weights`: a `state_dict`, or a function that returns
    that of a version. They are checked against the version's checksum, if it has one.

    It waits for up to `wait` seconds for the bundle and its label to exist. It raises if the first
    version cannot be loaded. With `fallback=True`, a server of "live" then starts from "previous"
    instead, if that has a lower number. Later versions are loaded in a thread. If one fails, the
    old model serves on, the logger `mneme` and `fault` say why, and it is tried again.
    """
    private.check()
    naming.check_arguments(client, name, None)
    if isinstance(build, nn.Module) or not callable(build):
        raise TypeError("build must be a class or function that makes a new model each time")
    if isinstance(weights, Mapping) and not name.partition("@")[2].isdecimal():
        raise ValueError(
            f"one state_dict does not fit all versions of '{name}': pin a number, or give weights "
            "as a function of the version"
        )

    # "cuda" means the caller's GPU, which the thread that loads later versions does not know.
    device, plans = torch.empty(0, device=device).device, requests.Plans()
    is_on_gpu = device.type == "cuda"
    gpu = device.index if is_on_gpu else -1
    if not is_on_gpu and torch.cuda.is_initialized():
        gpu = torch.cuda.current_device()
    options = {"limit": limit, "pool_at_nodes": pool_at_nodes}

    def add_ids(prefetch: Any, model: nn.Module, /, *arguments: Any, **named: Any) -> None:
        assert ids is not None
        batches.add_ids(prefetch, model, ids(*arguments, **named), False)

    def load(version: BundleVersion) -> tuple[nn.Module, Any]:
        with torch.cuda.device(gpu), contextlib.ExitStack() as undo:
            with _WithoutRows():
                model = build(version) if _needs_argument(build) else build()
            if not isinstance(model, nn.Module):
                raise TypeError(f"build has returned {model!r:.60}, which is not an nn.Module")
            _claim(model)
            undo.callback(requests.release, model)
            _load(model, client, version, weights, device, options)
            of_mneme = {own: own.sources for _, own in modules.table_modules(model)}
            wrap_requests(model, of_mneme, {} if ids is None else {model: add_ids}, plans)
            requests.probe(source for own in of_mneme.values() for source in own)
            prepared = None if prepare is None else prepare(model)
            if is_on_gpu:
                # Requests may run on any stream. They must neither read weights that are still
                # being copied, nor have them freed under their queued work.
                torch.cuda.synchronize(device)
                weakref.finalize(model, _wait_for_gpu, device, os.getpid()).atexit = False
            undo.pop_all()
        return model, prepared if callable(prepared) else model

    return Served(_when_published(client, name, wait), load, fallback)


def _wait_for_gpu(device: torch.device, process: int) -> None:
    # The cycle collector may run this during a capture, which has begun with such a wait.
    if process == os.getpid() and not torch.cuda.is_current_stream_capturing():
        torch.cuda.synchronize(device)


class _WithoutRows(torch.overrides.TorchFunctionMode):
    """Puts the weights of this thread's new embeddings on the meta device, where they stay."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.empty and private.is_called_by("torch.nn.modules.sparse"):
            kwargs = {**kwargs, "device": "meta"}
        elif func in (torch.Tensor.to, torch.Tensor.cpu, torch.Tensor.cuda) and args[0].is_meta:
            like = func(torch.empty(0, dtype=args[0].dtype, device="cpu"), *args[1:], **kwargs)
            return args[0].to(like.dtype)
        return func(*args, **kwargs)


def _needs_argument(build: Callable[..., Any]) -> bool:
    try:
        inspect.signature(build).bind()
    except TypeError:
        return True
    return False


def _load(
    model: nn.Module, client: Client, version: BundleVersion, given: Any, device: Any, options: Any
) -> None:
    """Gives a new model the rows and weights of a version."""
    about = f"{version._bundle}@{version.number}"
    has_table = stored.TABLE in version
    tensors, metadata = stored.fetch(version[stored.TABLE]) if has_table else ({}, {_LEFT_OUT: ""})
    more = {name: tensors.pop(name) for name in [*tensors] if name.startswith(_MORE)}
    if _LEFT_OUT in metadata and given is not None:
        tensors = dict(given(version) if callable(given) else given)
    states = extra_state.take(tensors) | extra_state.from_tensors(more)

    def is_in_table(path: str, _: nn.Module) -> bool:
        has_rows = (
            naming.table_names(version.prefix, [path])[0][len(version.prefix) + 1 :] in version
        )
        is_unknown = _LEFT_OUT in metadata and given is None
        return has_rows or not (is_unknown or f"{path}.weight".lstrip(".") in tensors)

    if any(is_in_table(*own) for own in embeddings(model)):
        attach(model, client, version, serve=True, filter=is_in_table, **options)
    attached = [*places.attached(model).values()]
    weakref.finalize(model, _release, attached).atexit = False
    if unused := set(json.loads(metadata.get(_ATTACHED, "[]"))) - {*_paths(model).values()}:
        raise InvalidError(
            f"{about} has rows for '{min(unused)}', and the model has no such table: let build "
            "make the model that was published"
        )
    for place, source in _all_sources(model).items():
        is_shipped = _short_name(source.table) in version or not source.is_sealed
        if is_shipped and source.identity[1] not in version._ids:
            raise InvalidError(
                f"the model reads table '{source.name}', which is not of {about}: let build take "
                "the version, and give the module version[NAME]"
            )
        row = more.get(_MORE + place, source.padding_row).clone()
        source.padding_row = row.pin_memory() if device.type == "cuda" else row  # for CUDA graphs

    wanted = modules.dense_state_dict(model)
    if _LEFT_OUT in metadata:
        rest = {name: own for name, own in wanted.items() if name not in states}
        tensors = _checked(about, rest, None if given is None else tensors, metadata[_LEFT_OUT])
    _assign(about, model, wanted, tensors, states, device)
    for name, module, own in _buffers(model):
        if name in more:
            setattr(module, own, more[name].to(device, getattr(module, own).dtype, copy=True))
    constants.assign(model, more)
    _refuse_meta(model)
    model.to(device).eval().requires_grad_(False)


def _claim(model: nn.Module) -> None:
    """Refuses a module that is part of a served model too, which would get the new weights."""
    stateful = {
        path or type(own).__name__: own
        for path, own in model.named_modules()
        if private.has_own_state(own)
    }
    for path in (path for path, own in stateful.items() if own in _loaded):
        raise InvalidError(
            f"module '{path}' has the weights of another version: let build make all modules anew, "
            "or copy.deepcopy them"
        )
    _loaded.update(stateful.values())


def _checked(about: str, wanted: Tensors, given: Tensors | None, digest: str) -> dict[str, Any]:
    """The weights that the program has given, without the rows of tables."""
    if given is None and wanted:
        raise InvalidError(
            f"{about} does not have the model's dense weights: give serve weights=lambda version: "
            "state_dict, or publish it with mneme.torch.publish_bundle, within its weights_limit"
        )
    tensors = {name: own for name, own in (given or {}).items() if name in wanted}
    stored.check(tensors)
    if digest and tensors.keys() == wanted.keys() and stored.digest(tensors) != digest:
        raise InvalidError(
            f"these weights are not those of {about}: give those it was published with"
        )
    return tensors


def _assign(
    about: str, model: nn.Module, wanted: Tensors, found: Tensors, extra: Any, device: Any
) -> None:
    # A module's `set_extra_state` takes any shape and dtype, such as a vocabulary that has grown.
    state = extra | {name: own.clone() for name, own in found.items() if extra_state.is_extra(name)}
    both = {**found, **state}
    for name in sorted(wanted.keys() | both.keys()):
        if name in wanted and (name in state or (name in found and is_lazy(wanted[name]))):
            continue
        has, needs = (_described(name, own) for own in (both, wanted))
        if has != needs:
            raise InvalidError(
                f"for '{name}' {about} has {has}, and the model {needs}: let build make the model "
                "that was published"
            )
    found = {name: own for name, own in found.items() if name not in state}
    for name in [name for name, own in found.items() if own.dtype != wanted[name].dtype][:1]:
        dtypes = found[name].dtype, wanted[name].dtype
        _log.warning("%s has '%s' as %s, and the model converts it to %s", about, name, *dtypes)
    state |= {name: own.to(device, wanted[name].dtype, copy=True) for name, own in found.items()}
    with modules.dense_only():
        model.load_state_dict(state, assign=True)


def _described(name: str, state: Tensors) -> str:
    if name not in state:
        return "none"
    return "extra state" if extra_state.is_extra(name) else f"shape {tuple(state[name].shape)}"


def _refuse_meta(model: nn.Module) -> None:
    """Refuses tensors on the meta device, which most operators would accept without an error."""
    for path, module in model.named_modules():
        own = {**vars(module), **dict(module.named_buffers(recurse=False))}
        for name in (name for name in own if getattr(own[name], "is_meta", None) is True):
            raise InvalidError(
                f"'{f'{path}.{name}'.lstrip('.')}' is on the meta device, as are the embeddings "
                "while the model is built: do not derive it from them, or publish it as a buffer"
            )


def _release(tables: list[Rows]) -> None:
    """Closes the tables now. Until the cycle collector frees `Rows`, they would block `prune`."""
    for rows in tables:
        rows.attachment.opened.clear()
        rows.kept = None
        vars(rows).pop("source", None)
