"""One pull for the lookups of a request.

A request is the outermost call of a public method of a model, which an attribute of the instance
wraps. No class changes. The first lookup pulls its own rows together with those that the later ones
are expected to need. Each of these takes its rows only if its ids are the expected ones, and
otherwise pulls. So every result is a finished, plain tensor, and a wrong guess costs only time.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import logging
import types
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from mneme import _mneme, arrays, green, writes
from mneme.errors import MnemeError
from mneme.torch import private
from mneme.torch.gradients import Keys
from mneme.torch.guesses import MISSES_MAX, Arguments, Earlier, Origin
from mneme.torch.lookup import Feature, Source, Use, each_id, integers, on_host
from mneme.torch.prefetches import Lookup, Prefetch, note_created, pools_at_nodes, was_in_place
from mneme.torch.pushes import unfinished
from mneme.torch.tensors import HOST, staging

#: The most lookups of one method that are guessed.
LOOKUPS_MAX = 1024

#: A lookup is not guessed after so many requests in a row have not made it.
UNUSED_MAX = 4

#: A lookup whose ids cannot be guessed tries to learn from only one of so many requests.
LOST_PAUSE = 8

#: A request stops learning once it has searched so many arrays, so that none takes seconds.
SEARCHED_MAX = 4096

#: What stands in for these `forward` methods of torch in a served model. It saves time, and a
#: compiler can trace it. Each takes a tensor with the module's key in `by_number`, and the module.
SHORTCUTS: dict[Any, Callable[..., Any]] = {}

by_number: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()

#: Takes a prefetch, a module, and the arguments of its `forward`, and adds the ids of that call.
AddIds = Callable[..., None]

#: The body of a coroutine or a generator runs after its call.
_RUNS_LATER = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

#: The wrapper of each method. Versions share it, or `torch.compile` would compile each anew.
_requests: weakref.WeakValueDictionary[Any, Callable[..., Any]] = weakref.WeakValueDictionary()

_current: contextvars.ContextVar[Request | None] = contextvars.ContextVar("mneme", default=None)


class Plans(dict[tuple[str, str], dict[Any, "_Step"]]):
    """For each module's name and method: its lookups, by their tables and how often these occurred
    before. The versions of a model share them."""

    has_warned = False


class _Model:
    """The tables of a model, and what its requests have shown."""

    def __init__(self, sources: dict[str, Source], plans: Plans) -> None:
        self.sources, self.plans = sources, plans
        self.places = {source: place for place, source in reversed(sources.items())}
        self.has_warned = False


#: The model of each module whose methods are requests, its name there, and its function of ids.
_wrapped: weakref.WeakKeyDictionary[nn.Module, tuple[_Model, str, AddIds | None]]
_wrapped = weakref.WeakKeyDictionary()


class _Step:
    """What is known of one lookup of a method. It has no table, so a new version can inherit it."""

    def __init__(self, features: int) -> None:
        #: The origins of the ids and of the offsets of each feature.
        self.origins = [(Origin(), Origin()) for _ in range(features)]
        #: The requests in a row that have guessed it in vain.
        self.unused = 0
        #: How often its ids were guessed, and the rest was not.
        self.irregular = 0
        #: While its ids cannot be guessed: the requests since it has last tried to learn.
        self.lost = 0
        #: The tables and the features of its last pull, without their ids, and the other options.
        self.form: Any = None

    def learn(self, model: _Model, arguments: Arguments, lookup: Lookup, needs_rows: bool) -> None:
        """Follows a lookup that had to pull."""
        if arguments.searched >= SEARCHED_MAX:
            return
        if self.lost % LOST_PAUSE:
            self.lost += 1
            return
        tables = [
            (model.places[own.source], own.padding, own.padding_row is not None)
            for own in lookup.uses
        ]
        features: list[tuple[int, str, bool, int | None]] = []
        for (of_ids, of_offsets), own in zip(self.origins, lookup.features):
            source = lookup.uses[own.source].source
            of_ids.learn(arguments, own.ids, source.rows or source.size)
            if of_ids.is_lost() and not model.plans.has_warned:
                model.plans.has_warned = True
                logging.getLogger("mneme").warning(
                    f"the ids of table '{source.short_name}' are not among the arguments of a "
                    "request, so its lookup makes a pull of its own: if they follow from the "
                    "arguments alone, give serve that function as `ids`"
                )
            if own.offsets is not None:
                of_offsets.learn(arguments, own.offsets, 0)
                features.append((own.source, own.mode, True, len(own.offsets) - own.bags))
                continue
            length, guessed = len(own.ids) // max(own.bags, 1), of_ids.ids(arguments)
            is_last_axis = own.mode != "select" and getattr(guessed, "shape", ())[-1:] == (length,)
            features.append((own.source, own.mode, False, None if is_last_axis else length))
        self.lost = int(any(own.is_lost() and not own.is_constant for own, _ in self.origins))
        self.form = tables, features, lookup.at_nodes, lookup.device, needs_rows

    def guess(self, model: _Model, arguments: Arguments) -> tuple[Lookup, bool] | None:
        """The expected lookup, and whether only its ids are known."""
        tables, forms, at_nodes, device, needs_rows = self.form
        needs_rows |= self.irregular >= MISSES_MAX and not at_nodes
        uses, features = [], []
        for place, padding, has_row in tables:
            if (source := model.sources.get(place)) is None:
                return None
            row = source.padding_row.numpy() if has_row else None
            uses.append(Use(source, source.table, source.dim, padding, row, False, False))
        for (of_ids, of_offsets), (at, mode, has_offsets, number) in zip(self.origins, forms):
            shaped = of_ids.ids(arguments)
            if shaped is None or shaped.dtype.hasobject is not uses[at].source.has_strings:
                return None
            ids, offsets = shaped.flatten(), None
            if not has_offsets:
                bags = len(ids) // max(number or (shaped.shape or (1,))[-1], 1)
            elif (offsets := of_offsets.ids(arguments)) is None:
                mode, bags, needs_rows = "select", len(ids), True
            else:
                offsets, bags = offsets.flatten(), max(offsets.size - number, 0)
            needs_rows |= (of_ids.is_constant or of_offsets.is_constant) and not at_nodes
            features.append(Feature("the input", at, mode, ids, bags, offsets))
        if not needs_rows:
            return Lookup(uses, features, at_nodes, device), False
        each = [each_id(own.source, own.ids) for own in features]
        return None if at_nodes else (Lookup(uses, each, False, device), True)


def _signature(
    uses: list[Use], features: list[Feature], at_nodes: bool, device: torch.device
) -> list[Any]:
    """Equal for lookups that have equal outputs, as long as this process changes no table."""
    found: list[Any] = [at_nodes, device, torch.is_inference_mode_enabled()]
    for source, table, _, padding, row, inserts, _ in uses:
        name = source.short_name
        count = object() if name in writes.initialized and not inserts else writes.counts[name]
        found += table, padding, row is None, inserts, count
    for _, at, mode, ids, bags, offsets, _ in features:
        if type(ids) is not np.ndarray:
            ids = arrays.keys(ids)
        ids = ids.tolist() if ids.dtype.hasobject else ids.tobytes()
        found += at, mode, bags, ids, offsets is not None and offsets.tobytes()
    return found


class Request:
    """The lookups of one call."""

    def __init__(
        self, model: _Model, method: tuple[str, str], roots: dict[Any, Any], add_ids: Any
    ) -> None:
        self.is_open, self.method = True, method
        #: What `streams` has taken for this request.
        self.readers: dict[Any, Any] = {}
        #: The request of another model that this one is within.
        self.outer = current()
        #: Each is called when the request has ended.
        self.at_end: set[Callable[[], None]] = set()
        self.arguments = Arguments(roots)
        self._model, self._plan, self._add_ids = model, model.plans.setdefault(method, {}), add_ids
        #: How often each combination of tables was looked up.
        self._counts: dict[Any, int] = {}
        #: The lookups that were made or guessed.
        self._done: set[Any] = set()
        #: The lookups that were guessed and are yet to be made.
        self.unused: set[_Step] = set()
        #: The signature and the outputs of each guessed lookup that is yet to be made.
        self._outputs: dict[Any, tuple[list[Any], list[torch.Tensor]]] = {}
        #: The same of the lookups that the function of ids has listed, and that the nodes pool.
        self._pooled: list[tuple[list[Any], list[torch.Tensor]]] = []
        self._prefetch: Prefetch | None = None

    def add_ids(self, prefetch: Any) -> None:
        """Calls the user's function of ids. It only saves time, so its error fails no request."""
        try:
            if self._add_ids is not None:
                self._add_ids(prefetch)
        except Exception as error:
            if not self._model.has_warned:
                self._model.has_warned = True
                logging.getLogger("mneme").warning(
                    "the function `ids` of a served model has failed, so its lookups may each make "
                    "a pull. It takes the arguments of `forward`: %r",
                    error,
                )

    def read(
        self,
        uses: list[Use],
        features: list[Feature],
        at_nodes: bool,
        device: torch.device,
        needs_rows: bool,
        given: Any,
    ) -> tuple[Any, Any]:
        """The finished outputs of a lookup, or its distinct rows, or neither if it must pull."""
        at_nodes, places = at_nodes and pools_at_nodes(features, True), self._model.places
        tables = (len(features), *[places.get(own.source) for own in uses])
        name = tables, self._counts.get(tables, 0)
        if name[1] >= LOOKUPS_MAX:  # a method may loop for as long as the server runs
            return None, None
        self._counts[tables] = name[1] + 1
        self._done.add(name)
        if (step := self._plan.get(name)) is not None:
            step.unused = 0
            self.unused.discard(step)
        earlier = Earlier(features, features[0].ids if given is None else given)
        signature, outputs = self._outputs.pop(name, (None, None))
        if outputs and not needs_rows and signature == _signature(uses, features, at_nodes, device):
            self._note_hit(step)
            self.arguments.add(name, earlier)
            return outputs, None

        features = [Feature(*own[:3], _flat(own.ids), *own[4:]) for own in features]
        lookup = Lookup(uses, features, at_nodes, device)
        is_first = self._prefetch is None
        if (prefetch := self._prefetch) is None:
            prefetch = self._prefetch = Prefetch()
            self.arguments.first = len(self.arguments.roots) + 1
            self.add_ids(prefetch)
        if lookup.at_nodes and (pooled := self._take_pooled(prefetch, lookup)):
            return pooled, None
        found = None
        if prefetch.tables and not lookup.at_nodes:
            found = prefetch.find(uses, _mneme.keys_to_pull(uses, features))
        if found:
            self._note_hit(step)
        elif not is_first and None not in tables:
            if step is None and len(self._plan) < LOOKUPS_MAX:
                step = self._plan.setdefault(name, _Step(len(features)))
            if step is not None:
                step.learn(self._model, self.arguments, lookup, needs_rows)
                step.irregular += outputs is not None and not step.origins[0][0].misses
        self.arguments.add(name, earlier)
        if found and not is_first:
            return None, prefetch.take(uses, found)
        return self._pull(prefetch, lookup, needs_rows, bool(found))

    def _take_pooled(self, prefetch: Prefetch, lookup: Lookup) -> list[torch.Tensor] | None:
        if prefetch.pooled:
            listed = [Lookup(u, on_host(f), True, lookup.device) for u, f in prefetch.pooled]
            prefetch.pooled = []
            for uses, features, _, _ in listed:
                note_created(uses, features)
            self._pooled = _pull_outputs(prefetch, lookup.uses, listed) or []
        signature = self._pooled and _signature(*lookup)
        at = next((at for at, own in enumerate(self._pooled) if own[0] == signature), None)
        return None if at is None else self._pooled.pop(at)[1]

    @staticmethod
    def _note_hit(step: _Step | None) -> None:
        for of_ids, of_offsets in () if step is None else step.origins:
            of_ids.misses = of_offsets.misses = 0

    def _pull(
        self, prefetch: Prefetch, lookup: Lookup, needs_rows: bool, is_added: bool
    ) -> tuple[Any, Any]:
        """Pulls a lookup's rows together with all that can be guessed by now."""
        uses, features = lookup[:2]
        if lookup.at_nodes and needs_rows:
            return None, None
        wanted = self._guess(prefetch)
        if not wanted and all(own.count is not None for own in prefetch.tables.values()):
            return None, None
        if not is_added:
            wanted[None] = lookup, needs_rows
        # A call has one choice for all its bags, and the nodes' sums have other bits.
        at_nodes = any(own.at_nodes for own, _ in wanted.values())
        lookups = {}
        for name, (own, as_rows) in wanted.items():
            if as_rows or (at_nodes and not own.at_nodes and pools_at_nodes(own.features, True)):
                prefetch.add(own.uses, own.features)
            else:
                lookups[name] = own
        if (pulled := _pull_outputs(prefetch, uses, list(lookups.values()))) is None:
            self._done -= wanted.keys()
            return None, None
        self._outputs.update(zip(lookups, pulled))
        if None in lookups:
            return self._outputs.pop(None)[1], None
        found = prefetch.find(uses, _mneme.keys_to_pull(uses, features))
        return None, found and prefetch.take(uses, found)

    def _guess(self, prefetch: Prefetch) -> dict[Any, tuple[Lookup, bool]]:
        guessed = {}
        for name, step in list(self._plan.items()):
            if step.lost or name in self._done or step.unused >= UNUSED_MAX or not step.form:
                continue
            if (guess := step.guess(self._model, self.arguments)) is not None:
                self._done.add(name)
                source = guess[0].uses[0].source
                if not (source.is_in_place or source.short_name in prefetch.failed):
                    self.unused.add(step)
                    guessed[name] = guess
        return guessed


def _pull_outputs(prefetch: Prefetch, needed: list[Use], lookups: list[Lookup]) -> Any:
    """The signature and the outputs of each lookup, or `None` if the pull has failed."""
    for use in (use for own in lookups for use in own.uses) if unfinished else ():
        use.source.wait_for_step()
    signatures = [_signature(*own) for own in lookups]
    outputs = prefetch.wait(needed, lookups, {})
    return None if outputs is None else list(zip(signatures, outputs))


def _flat(ids: Any) -> Keys:
    return ids if type(ids) is np.ndarray else integers(ids).ravel()


def current() -> Request | None:
    """The request that the caller is in, if any."""
    request = _current.get()
    return request if request is not None and request.is_open else None


def _as_request(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    def traced(*arguments: Any, **options: Any) -> Any:
        return method(*arguments, **options)

    # `torch.compile` begins no graph in a method of torch, such as that of `Sequential`.
    body = traced if (method.__module__ or "").startswith("torch.") else method

    @functools.wraps(method)
    def call(self: Any, /, *arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_dynamo_compiling():
            return method(self, *arguments, **options)
        if (request := _begin(self, name, arguments, options)) is None:
            return body(self, *arguments, **options)
        try:
            return body(self, *arguments, **options)
        finally:
            _end(request)

    call.is_of_mneme = True  # type: ignore[attr-defined]
    private.never_compile(call, but_its_calls=True)
    return _requests.setdefault((method, name), call)


def _begin(module: nn.Module, method: str, arguments: Any, options: Any) -> Request | None:
    if (wrapped := _wrapped.get(module)) is None:
        return None
    model, path, add_ids = wrapped
    roots = dict(enumerate(arguments)) | options
    if (outer := current()) is not None and outer._model is model:
        outer.arguments.add((path, method), roots)
        return None
    adds = None
    if add_ids is not None and method == "forward":
        adds = lambda prefetch: add_ids(prefetch, module, *arguments, **options)  # noqa: E731
    request = Request(model, (path, method), roots, adds)
    _current.set(request)
    return request


def _end(request: Request) -> None:
    _current.set(request.outer)
    request.is_open = False
    while request.unused:  # not earlier, since many requests may wait for their rows at one time
        request.unused.pop().unused += 1
    if request.at_end:
        with contextlib.ExitStack() as calls:  # an error of one must not skip the others
            for call in request.at_end:
                calls.callback(call)


private.never_compile(_begin, _end)
green.while_waiting = private.without_modes


def _strip(attributes: dict[str, Any]) -> None:
    for name, own in list(attributes.items()):
        is_bound = type(own) in (types.MethodType, types.FunctionType)
        if is_bound and getattr(own, "is_of_mneme", False):
            attributes.pop(name, None)


def _bound(function: Callable[..., Any], *first: Any) -> Any:
    """A plain function, since an `EmbeddingBag` prints all its attributes, and `torch.compile`
    knows any other `forward` by its identity."""

    def bound(*arguments: Any, **options: Any) -> Any:
        return function(*first, *arguments, **options)

    vars(bound).update(is_of_mneme=True, __wrapped__=functools.partial(function, *first))
    private.never_compile(bound, but_its_calls=True)
    return bound


def _state(module: Any) -> Any:
    """A copy or pickle must not call the methods of the original."""
    kind: Any = type(module)
    state = kind.__getstate__(module)
    if type(state) is dict:
        _strip(state := dict(state))
    return state


def _replica(module: nn.Module) -> nn.Module:
    replica = getattr(type(module), private.REPLICATE)(module)
    _strip(vars(replica))
    return replica


def _methods(module: nn.Module) -> dict[str, Any]:
    """Its public methods as requests, apart from those that all modules have."""
    found = {}
    for name in (name for name in dir(type(module)) if not name.startswith("_")):
        own = inspect.getattr_static(type(module), name, None)
        if inspect.isfunction(own) and not own.__code__.co_flags & _RUNS_LATER:
            is_of_torch = hasattr(nn.Module, name) or (own.__module__ or "").startswith("torch.")
            if own is not nn.Module.forward and (name == "forward" or not is_of_torch):
                found[name] = types.MethodType(_as_request(own, name), module)
    return found


def wrap(
    model: nn.Module,
    sources: Mapping[nn.Module, list[Source]],
    add_ids: Mapping[nn.Module, AddIds],
    plans: Plans | None = None,
) -> None:
    """Makes requests of the public methods of the modules that contain one of `sources`, or are in
    `add_ids`. Only the lookups of `sources` are guessed. All other modules lose their wrappers."""
    paths = {module: path for path, module in model.named_modules()}
    places = {f"{paths[m]}[{at}]": own for m in sources for at, own in enumerate(sources[m])}
    whole = _Model(places, Plans() if plans is None else plans)
    for module, path in paths.items():
        _wrapped.pop(module, None)
        _strip(vars(module))
        added: dict[str, Any] = {}
        contains = any(own in sources for own in module.modules() if own is not module)
        if module in sources and (shortcut := SHORTCUTS.get(type(module).forward)):
            by_number[id(module)] = module
            with torch.inference_mode(False):
                added = {"forward": _bound(shortcut, torch.tensor(id(module), device=HOST), module)}
        elif (contains or module in add_ids) and not isinstance(module, nn.EmbeddingBag):
            methods = _methods(module)
            added = {name: own for name, own in methods.items() if contains or name == "forward"}
            own = whole if contains else _Model({}, Plans())
            _wrapped[module] = own, path, add_ids.get(module)
        if added:
            added["__getstate__"] = _bound(_state, module)
            added[private.REPLICATE] = _bound(_replica, module)
            vars(module).update(added | vars(module))


def release(model: nn.Module) -> None:
    """Removes a model's wrappers once its requests have ended, since they are reference cycles."""
    entries = [_wrapped.pop(module, None) for module in model.modules()]
    # Each request refers to its `_Model`. The first is that of all the tables.
    if (first := next(filter(None, entries), None)) is None:
        _strip_all(weakref.ref(model))
    else:
        weakref.finalize(first[0], _strip_all, weakref.ref(model)).atexit = False


def _strip_all(weak: weakref.ref[nn.Module]) -> None:
    for module in () if (model := weak()) is None else model.modules():
        _strip(vars(module))


def probe(sources: Iterable[Source]) -> None:
    """Finds the tables that are read in place, whose lookups gain nothing from a guess."""
    with contextlib.suppress(MnemeError):  # a request will report it
        for source in [own for own in sources if not own.has_strings] * 2:  # a pull maps the rows
            features, outputs = [each_id(0, np.zeros(1, np.int64))], [staging(1, source.dim, HOST)]
            batch = _mneme.look_up([source.plain_use()], features, [], outputs, None)
            source.is_in_place = was_in_place(batch)
