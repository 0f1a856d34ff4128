"""One pull for the lookups of a request.

A request is the outermost call of a method of a served model. Within it a lookup only notes its
ids, and returns a `Deferred`. The first use of any of these, or the end of the request, pulls the
rows of all, and turns each into a plain tensor.

Waiting costs some microseconds. A table's `_History` says where that would gain nothing.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import threading
import weakref
from collections.abc import Callable, Container, Iterable
from typing import Any

import numpy as np
import torch
from torch import nn

from mneme import _mneme, green
from mneme.errors import MnemeError
from mneme.torch.attached import private
from mneme.torch.lookup import Feature, Source, Use
from mneme.torch.tensors import as_array, staging, to_device

#: A call that makes more lookups than this and uses none pulls them in several steps.
WAITING_MAX = 1024

#: After this many lookups of a table that shared no pull, only one in this many is deferred.
ALONE_STREAK = 61

_T = torch.Tensor

#: The functions that read only metadata.
_DESCRIBING = {
    getattr(_T, name)
    for name in ("__len__", "dim", "is_contiguous", "numel", "size", "storage_offset", "stride")
} | {
    getattr(_T, name).__get__
    for name in ("device", "dtype", "is_cpu", "is_cuda", "ndim", "requires_grad", "shape")
}

#: The functions that need no values if their result is a view of their first argument.
_VIEWING = {_T.view, _T.float} | {
    getattr(owner, name)
    for owner in (torch, _T)
    for name in ("reshape", "flatten", "squeeze", "unsqueeze")
}

_LATER = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

#: What replaces these `forward` methods of torch in a served model.
SHORTCUTS: dict[Any, Callable[..., Any]] = {}

_current: contextvars.ContextVar[Request | None] = contextvars.ContextVar("mneme", default=None)


class _History:
    """What earlier requests have shown of a table's lookups. It affects only their speed."""

    def __init__(self) -> None:
        #: Whether the last one has read its rows in place.
        self.is_in_place = False
        #: Whether any has shared a pull. A compiled graph counts too, as it is made for one type.
        self.has_shared = False
        #: How many were pulled alone since a lookup of a new table has followed one.
        self.alone = 0
        #: The handles of the tables whose lookups have followed.
        self.followers: set[str] = set()

    def is_always_alone(self) -> bool:
        """Whether the next lookup is likely to be used before another is made."""
        return not self.has_shared and self.alone > ALONE_STREAK and self.alone % ALONE_STREAK > 0


_histories: weakref.WeakKeyDictionary[Source, _History] = weakref.WeakKeyDictionary()


def is_in_place(source: Source) -> bool:
    """Whether a lookup of the table gains nothing by waiting."""
    return source in _histories and _histories[source].is_in_place


def _was_in_place(batch: _mneme.Batch) -> bool:
    """Under gevent each call goes to another thread, so it costs as much as a pull."""
    return batch.is_in_place and not green.is_installed()


def probe(sources: Iterable[Source]) -> None:
    """Finds the tables that are read in place. Otherwise the first request would differ from later
    ones, and `torch.compile` would compile twice."""
    with contextlib.suppress(MnemeError):  # a request will report it
        for source in [own for own in sources if not own.has_strings] * 2:  # a pull maps the rows
            use = Use(source.table, source.dim, None, None, False, False)
            feature = Feature("the input", 0, "select", np.zeros(1, np.int64), 1)
            row = staging(1, source.dim, torch.device("cpu"))
            batch = _mneme.look_up([use], [feature], [None], [row], None)
            _histories.setdefault(source, _History()).is_in_place = _was_in_place(batch)


class _Lookup:
    """The arguments of one output for `_mneme.look_up`, and the tensor that gets it."""

    __slots__ = "at_nodes feature history is_pulled request rows staged use weights".split()  # noqa: SIM905

    request: Request
    history: _History
    use: Use
    #: The fields of its `Feature`, without the position of the table.
    feature: tuple[Any, ...]
    weights: Any
    at_nodes: bool
    staged: torch.Tensor
    #: It is `staged`, unless it has another dtype or device.
    rows: torch.Tensor
    is_pulled: bool

    def is_pooled_here(self) -> bool:
        return not self.at_nodes and self.feature[1] != "select"


class Request:
    """The lookups of one call. The model may pass their results to other threads."""

    def __init__(self) -> None:
        self.is_open = True
        #: Each is called when the request has ended.
        self.at_end: set[Callable[[], None]] = set()
        #: The error of a pull for TorchScript or a compiler.
        self.error: BaseException | None = None
        self._last: _History | None = None
        self._waiting: list[_Lookup] = []
        self._tensors: list[Deferred] = []
        self.lock = threading.RLock()

    def look_up(
        self,
        source: Source,
        use: Use,
        feature: Feature,
        like: Any,
        at_nodes: bool,
        shape: Any = None,
    ) -> torch.Tensor | None:
        """The output of a feature, with the device and dtype of `like`, or `None` if it needs a
        derivative."""
        name, _, mode, ids, bags, offsets, weights = feature
        if weights is not None:
            settle([weights])
            weights = torch.as_tensor(weights, dtype=torch.float32, device="cpu").reshape(-1)
            if weights.requires_grad:
                return None
            weights = as_array(weights).copy(), False
        if private.is_transformed():
            return None
        device, dtype = like.device, like.dtype
        staged = staging(bags, use.dim, device)
        history = _histories.get(source) or _histories.setdefault(source, _History())
        last, self._last = self._last, history
        if last is not None and not (last.has_shared or source.handle in last.followers):
            last.followers.add(source.handle)  # a new branch
            last.alone = 0
        waits = not (history.is_in_place or (not self._waiting and history.is_always_alone()))
        if waits:  # the model may change its ids meanwhile
            ids = ids.copy() if type(ids) is np.ndarray else ids.clone()
        # The model may be ready to catch the error of a wrong id.
        if not waits or (source.rows is not None and _is_out_of_range(ids, source.rows)):
            batch = _mneme.look_up([use], [feature], [weights], [staged], None, at_nodes)
            history.is_in_place = _was_in_place(batch)
            history.alone += not history.is_in_place
            rows = to_device(staged, device, dtype)
            return rows if shape is None else rows.view(shape)

        new = _Lookup()
        new.request, new.history, new.use, new.weights = self, history, use, weights
        new.feature = name, mode, ids, bags, None if offsets is None else offsets.copy()
        new.rows, new.staged, new.is_pulled = staged, staged, False
        new.at_nodes = at_nodes and mode != "select"
        if dtype is not torch.float32 or not like.is_cpu:
            new.rows = torch.empty(staged.shape, dtype=dtype, device=device)
        with self.lock:
            if len(self._tensors) >= WAITING_MAX:
                self.settle()
            self._waiting.append(new)
            return self.wrap(new.rows if shape is None else new.rows.view(shape), new)

    def wrap(self, rows: torch.Tensor, lookup: _Lookup) -> Any:
        """The tensor that stands for a view of a lookup's rows."""
        self._tensors.append(made := Deferred(rows, lookup))
        return made

    def pull(self, wanted: _Lookup | None = None) -> None:
        """Pulls the rows that wait. If that fails, `wanted` no longer does, and is pulled alone if
        it is used again. So a model that catches its error gets the other rows."""
        with self.lock:
            lookups = self._waiting
            if wanted in lookups or (lookups and wanted is None):
                try:
                    _pull(lookups)
                except BaseException:
                    self._waiting = [own for own in lookups if own is not wanted]
                    raise
                self._waiting = []
            elif wanted is not None and not wanted.is_pulled:
                _pull([wanted])

    def settle(self, wanted: Deferred | None = None) -> None:
        """Pulls, and makes the tensors plain that have their rows then."""
        with self.lock:
            if wanted is not None and type(wanted) is not Deferred:
                return  # another thread has done it
            self.pull(None if wanted is None else wanted.lookup)
            tensors, self._tensors = self._tensors, []
            for own in tensors if wanted is None else (*tensors, wanted):
                if type(own) is Deferred and own.lookup.is_pulled:
                    own.become_plain()
                elif type(own) is Deferred:
                    self._tensors.append(own)

    def end(self, has_failed: bool) -> None:
        """What has not been pulled after an exception is pulled only if it is used."""
        self.is_open = False
        try:
            if self._tensors and not has_failed:
                self.settle()
        finally:
            self._waiting, self._tensors = [], []
        for call in self.at_end:
            call()


def _is_out_of_range(ids: Any, count: int) -> bool:
    ids = ids if type(ids) is np.ndarray else ids.long().numpy()
    return bool(ids.size and (ids := ids.view(np.uint64)).item(ids.argmax()) >= count)


def _pull(lookups: list[_Lookup]) -> None:
    at_nodes = any(own.at_nodes for own in lookups)
    # The nodes' sums have other bits, and a call has one choice for all its bags.
    if at_nodes and (here := [own for own in lookups if own.is_pooled_here()]):
        _pull(here)
        lookups = [own for own in lookups if not own.is_pooled_here()]
    uses, features, weights, outputs = [], [], [], []
    for at, own in enumerate(lookups):
        name, mode, ids, bags, offsets = own.feature
        uses.append(own.use)
        features.append(Feature(name, at, mode, ids, bags, offsets))
        weights.append(own.weights)
        outputs.append(own.staged)
    were_in_place = _was_in_place(_mneme.look_up(uses, features, weights, outputs, None, at_nodes))
    for own in lookups:
        if own.rows is not own.staged:
            with torch.inference_mode():
                own.rows.copy_(to_device(own.staged, own.rows.device, own.rows.dtype))
        own.is_pulled, own.history.is_in_place = True, were_in_place
        own.history.has_shared |= len(lookups) > 1
        own.history.alone += 1


def _values(tensor: Any) -> torch.Tensor:
    """The values of a `Deferred`, for TorchScript and compilers, which need its type to stay."""
    attributes = dict(vars(tensor))  # another thread may make it plain meanwhile
    if (lookup := attributes.get("lookup")) is None:
        return attributes.get("_rows", tensor)
    with lookup.request.lock:
        request, lookup.history.has_shared = lookup.request, True
        # A compiler guard swallows the error and recompiles, which must not pull again.
        if request.error is not None and private.is_compiler_at_work():
            raise request.error
        try:
            request.pull(lookup)
        except BaseException as error:
            request.error = error
            raise
        # `become_plain` changes the object `_rows`, so it is never given away.
        if type(tensor) is Deferred and "_given" not in vars(tensor):
            tensor._given = tensor._rows.detach()
        return vars(tensor).get("_given", tensor)


class Deferred(torch.Tensor):
    """The result of a lookup that waits. It has no memory, so nothing can read it too early."""

    lookup: _Lookup
    _rows: torch.Tensor

    @staticmethod
    def __new__(cls, rows: torch.Tensor, lookup: Any = None) -> Any:
        made = private.without_storage(cls, (rows.shape, None, None), rows.dtype, rows.device)
        made._rows, made.lookup = rows, lookup
        return made

    rows = property(_values)

    def become_plain(self) -> None:
        """It stays the same object, so every list and attribute that has it follows."""
        rows = self._rows
        # C++ may still hold what it was, and torch then finds the other object.
        rows.__class__, rows._rows, rows.lookup = Deferred, self, None
        private.swap_contents(self, rows)
        self.__class__ = torch.Tensor
        del self._rows, self.lookup
        self.__dict__.pop("_given", None)

    def as_subclass(self, kind: Any) -> Any:
        """torch's own does not call `__torch_function__`."""
        settle([self])
        return torch.Tensor.as_subclass(self, kind)

    def __repr__(self, **_: Any) -> str:
        return repr(_values(self))

    def __tensor_flatten__(self) -> Any:
        return ["rows"], None

    @staticmethod
    def __tensor_unflatten__(inner: Any, *_: Any) -> Any:
        return Deferred(inner["rows"])

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if torch.compiler.is_dynamo_compiling():
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **(kwargs or {}))
        return _call(function, types, args, kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = private.map_leaves(Deferred, _values, (args, kwargs or {}))
        return op(*args, **kwargs)


def _call(function: Any, types: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    # torch's attention asks for `dim()`, and then leaves its fast kernel unless all are plain.
    if private.is_compiler_at_work() or (
        function in _DESCRIBING and not (function is _T.dim and private.is_called_by("torch.nn"))
    ):
        with private.no_torch_function():
            return function(*args, **kwargs)
    if function in _VIEWING and args and (lookup := getattr(own := args[0], "lookup", None)):
        with lookup.request.lock:
            if type(own) is Deferred and not lookup.is_pulled:
                rows = function(own._rows, *args[1:], **kwargs)
                if private.is_alias(rows, own._rows):
                    return own if rows is own._rows else lookup.request.wrap(rows, lookup)
    if settle(args) & settle(kwargs.values()) and len(types) > 1:
        return function(*args, **kwargs)
    with private.no_torch_function():
        return function(*args, **kwargs)


private.never_compile(Deferred.__torch_function__, Deferred.__torch_dispatch__)


def settle(arguments: Any) -> bool:
    """Makes the deferred tensors among some arguments plain. Returns false if one cannot be."""
    are_plain = True
    for own in arguments:
        if type(own) is Deferred:
            if lookup := getattr(own, "lookup", None):
                lookup.request.settle(own)
            are_plain &= type(own) is not Deferred
        elif isinstance(own, (list, tuple)):
            are_plain &= settle(own)
    return are_plain


def current() -> Request | None:
    """The request that the caller is in, if any."""
    request = _current.get()
    return request if request is not None and request.is_open else None


def _as_request(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_dynamo_compiling() or (request := _begin()) is None:
            return method(*arguments, **options)
        try:
            result = method(*arguments, **options)
        except BaseException as error:
            _end(request, error)
            raise
        _end(request, None)
        return result

    private.never_compile(call, but_its_calls=True)
    return call


def _begin() -> Request | None:
    if current() is not None:
        return None
    _current.set(request := Request())
    return request


def _end(request: Request, error: BaseException | None) -> None:
    _current.set(None)
    if isinstance(error, RuntimeError) and request._tensors and "data pointer" in str(error):
        line = "the result of a lookup has no memory until torch uses it: call its contiguous()"
        error.args = (f"{line} before you pass it to other C++ code ({error})",)
    request.end(error is not None)
    if error is not None and request.error is not None and private.is_compiler_error(error):
        raise request.error from None


private.never_compile(_begin, _end)
green.while_waiting = private.without_modes


class _InRequests(nn.Module):
    """The first base of the subclasses that `group_lookups` makes."""

    def __init_subclass__(cls) -> None:
        """Keeps them from the hooks by which libraries register their models."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A copy has the model's own class. Later protocols would insist on this one."""
        plain: Any = object.__new__(type(self).__bases__[1])
        vars(plain).update(vars(self))
        return plain.__reduce_ex__(1)


def _subclass(kind: Any) -> Any:
    """All versions of a model share it, or `torch.compile` would compile each anew."""
    made: type
    for made in type.__subclasses__(kind):
        if made.__bases__ == (_InRequests, kind):
            return made
    members: dict[str, Any] = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    for name in dir(kind):
        own = inspect.getattr_static(kind, name, None)
        # The body of a coroutine or a generator runs after its call.
        if inspect.isfunction(own) and not (name.startswith("_") or own.__code__.co_flags & _LATER):
            is_of_torch = hasattr(nn.Module, name) or own.__module__.startswith("torch.")
            if own is not nn.Module.forward and (name == "forward" or not is_of_torch):
                members[name] = _as_request(own)
    if (shortcut := SHORTCUTS.get(kind.forward)) is not None:
        members["forward"] = shortcut
    if len(members) == 2:
        return kind
    return type.__new__(type(kind), kind.__name__, (_InRequests, kind), members)


def group_lookups(model: nn.Module, served: Container[nn.Module]) -> None:
    """Makes requests of the public methods of all modules that contain one of `served`.

    These get a subclass of their class, as under `torch.nn.utils.parametrize`. Hooks would miss
    other methods than `forward`, and methods on the instance would keep an old version alive.
    """
    for module in model.modules():
        kind: Any = type(module).__bases__[1] if isinstance(module, _InRequests) else type(module)
        contains = any(own in served for own in module.modules() if own is not module)
        contains |= module in served and kind.forward in SHORTCUTS
        if (wanted := _subclass(kind) if contains else kind) is not type(module):
            module.__class__ = wanted
