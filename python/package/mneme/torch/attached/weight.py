"""The weight of an attached embedding, and the writes that work at any size."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

from mneme.errors import OutOfRangeError
from mneme.torch import private
from mneme.torch.attached import pieces
from mneme.torch.attached.gradient import RowGradient, Sums
from mneme.torch.attached.lookups import LOOKUPS, is_ids, is_table
from mneme.torch.attached.remote import DETACH, Fetched, OptimizerState, Remote, type_after
from mneme.torch.attached.stores import ALLOW_WRITES, Local, Rows
from mneme.torch.lookup import integers

_ALONG_DIMENSION = ("index_add_", "index_copy_", "index_fill_")

#: torch's own descriptor. It calls `__torch_function__`, unless that is turned off.
GRAD: Any = torch.Tensor.grad

#: What to do about a library that would replace the weight by a shard of its own.
IGNORE_IT = "give fully_shard the attached weights as ignored_params"


class Weight(Remote):
    """All rows of a table: the parameter itself, or its `data`."""

    # Each step uses `grad` several times, and a property costs less than `__torch_function__`.

    @property
    def grad(self) -> Any:
        with private.no_torch_function():
            return GRAD.__get__(self)

    @grad.setter
    def grad(self, new: Any) -> None:
        with private.no_torch_function():
            GRAD.__set__(self, new)

    @grad.deleter
    def grad(self) -> None:
        self.grad = None

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if torch.compiler.is_compiling() or private.compiler_callback() is not None:
            return cls._call_between_graphs(function, args, kwargs)
        return cls._call(function, args, kwargs)

    @classmethod
    @torch.compiler.disable(reason=f"it reads an attached table: for one graph, {DETACH}")
    def _call_between_graphs(cls, function: Any, args: Any, kwargs: Any) -> Any:
        return cls._call(function, args, kwargs)

    @classmethod
    def _call(cls, function: Any, args: Any, kwargs: Any) -> Any:
        with private.no_torch_function():
            look_up, kwargs = LOOKUPS.get(function), kwargs or {}
            if private.is_tracing():
                own = next(own for own in private.leaves((args, kwargs)) if isinstance(own, cls))
                own.refuse("tracing", f"use mneme.torch.Embedding, or {DETACH}")
            if look_up is not None and (found := look_up(*args, **kwargs)) is not None:
                return found
            if function is torch.chunk and private.is_called_by("torch.distributed.fsdp"):
                args[0].refuse("FSDP", IGNORE_IT)
            # It makes a step with gradients of zero, only so that the optimizer has its state.
            if function is torch.zeros_like and private.is_called_by(
                "torch.distributed.checkpoint"
            ):
                return RowGradient(Sums(args[0].store, []), args[0].dtype, args[0].device)
            found = function(*args, **kwargs)
            for view in found if type(found) is tuple else (found,):
                if isinstance(view, Remote) and view.grad_fn is not None:
                    rows = view.store.rows
                    remedy = "use weight[ids]" if rows.is_hashed else pieces.WITHOUT_GRADIENT
                    rows.check_limit(rows.count, "the gradient of this view", remedy)
            return found

    @classmethod
    def run(cls, op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        own = args[0] if args else None
        if not (isinstance(own, Weight) and is_table(own)):
            return super().run(op, name, args, kwargs)
        rows = own.store.rows
        if name in (private.CONVERT, "empty_like") and private.is_converting_module():
            if torch.__future__.get_overwrite_module_params_on_conversion():
                own.refuse("set_overwrite_module_params_on_conversion(True)", "leave it false")
            if rows.views and rows.fits():  # as in torch, earlier views keep their values
                move_views(rows, Local(rows, own.fetch(name)))
            return cls(rows, *type_after(own, kwargs))
        if name == "full_like" and own is rows.weight:  # as in the constructor of Adagrad
            dtype, device = type_after(own, kwargs)
            value = torch.full((), args[1], dtype=dtype, device="cpu")
            return OptimizerState(Local(rows, value.expand(own.shape)), dtype, device)
        if name == "copy_" and is_table(args[1]) and args[1].store is rows:
            return own
        if _skips_initializer(op, name, rows) or _write_by_ids(op, name, args, kwargs):
            return own
        return super().run(op, name, args, kwargs)

    def assign_data(self, new: Any) -> None:
        rows = self.store.rows
        if self is not rows.weight:
            super().assign_data(new)
        if is_table(new):
            if new.store is not rows:
                self.refuse("sharing `data` with another table", "tie the weights before attach")
            self.claim_type_of(new)
            return

        # In torch, `old = weight.data` keeps the old values after this assignment.
        rows.assigned = None
        old = Local(rows, self.fetch("an earlier view")) if rows.views else rows
        Weight(rows, new.dtype, new.device).copy_(new.detach())
        self.claim_type_of(new)
        move_views(rows, old)
        if isinstance(new, Weight) and new.store.rows is rows:  # `weight.data = old`
            move_views(new.store, rows)
        else:
            rows.assigned = weakref.ref(new), private.version(new)


def move_views(origin: Any, store: Any) -> None:
    """Gives all views of one store another."""
    for key, view in list(origin.views.items()):
        del origin.views[key]
        store.views[key], view.store = view, store


def rows_of(parameter: Any) -> Any:
    """The `Rows` of a parameter that `attach` has taken, or `None`."""
    if type(parameter) is not Weight:
        return None
    store = parameter.store
    attached = store.rows.parameter
    return store if attached and attached() is parameter else None


def attached(model: torch.nn.Module) -> Iterator[tuple[str, Rows]]:
    """The attached parameters of a model, under each of their names."""
    for name, parameter in torch.nn.Module.named_parameters(model, remove_duplicate=False):
        if rows := rows_of(parameter):
            yield name, rows


def _write_by_ids(op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Runs an operator that changes the rows of some ids on these alone."""
    own, rows = args[0], args[0].store
    if name == "index_put_":
        ids = args[1][0]
    elif name in _ALONG_DIMENSION and args[1] in (0, -2):
        ids = args[2]
    elif name == "embedding_renorm_":
        ids = args[1]
        if rows.attachment.ranks():
            own.refuse("max_norm among ranks", "normalize the module's output instead")
    else:
        return False
    if not is_ids(ids) or rows.attachment.awaits_rank_zero():
        return False

    given = integers(ids)
    if not rows.is_hashed and ((given < -rows.count) | (given >= rows.count)).any():
        raise OutOfRangeError(f"an index is outside the {rows.count} rows of table '{rows.name}'")
    keys, inverse = np.unique(given if rows.is_hashed else given % rows.count, return_inverse=True)
    among, fetched = torch.from_numpy(inverse).view(ids.shape).to(ids), Fetched(own, keys)
    rest = list(args[1:])
    rest[name in _ALONG_DIMENSION] = [among, *rest[0][1:]] if name == "index_put_" else among
    op(fetched.for_change().values, *rest, **kwargs)
    if name == "embedding_renorm_" and not rows.is_writable:
        own.refuse(
            "max_norm, which writes rows,",
            f"normalize the module's output instead, or {ALLOW_WRITES}",
        )
    fetched.write_back()
    return True


def _skips_initializer(op: Any, name: str, rows: Rows) -> bool:
    """Keeps a program that initializes its weights after `attach` from doing so at each restart."""
    own = rows.attachment
    is_watched = rows.is_from_meta or own.fresh or own.overwrite or rows.is_hashed
    is_too_late = rows.is_in_use or rows.is_loading or own.awaits_rank_zero()
    if not (is_watched and pieces.changes_each_element(op, name)) or is_too_late or name == "copy_":
        return False
    known, ranks = (rows.is_created, rows.has_skipped), None if own.serve else own.ranks()
    is_created, has_skipped = ranks.gather(known)[0] if ranks else known
    if not (has_skipped or name in pieces.FILLS):
        return False
    if rows.is_hashed:
        own.say_once("attach: hashed tables draw their rows by attach's init, and skip nn.init")
    elif is_created or rows.is_served:
        return False
    else:
        if own.overwrite:
            warnings.warn(
                f"an initializer replaces all rows of table '{rows.name}', which existed before "
                "attach: leave overwrite=True out to keep them",
                stacklevel=1,
            )
            return False
        own.say_once(
            "attach: initializers, and later writes before the first lookup, skip the tables that "
            "exist, so these keep their rows"
        )
    rows.has_skipped = True
    return True
