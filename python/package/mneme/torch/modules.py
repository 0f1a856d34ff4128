"""`Embedding` and `EmbeddingBag`, and what all modules of tables have in common."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast

import numpy as np
import torch

from mneme.errors import MnemeError
from mneme.status import Status
from mneme.table import Table
from mneme.torch import engine, operators, private
from mneme.torch.lookup import Feature, Ids, Source, Use, bags_of, each_id
from mneme.torch.pooling import Pulled, checked_mode, pool
from mneme.torch.prefetches import Prefetch

M = TypeVar("M", bound="_OneTable")
F = TypeVar("F", bound=Callable[..., None])

#: `from_pretrained` assigns this many elements in one push.
ASSIGNED_AT_ONCE = 1 << 22

#: `from_pretrained` reads this many elements back, to see whether the table has rounded them.
COMPARED_MAX = 1 << 16

#: The batches that a module keeps from `prefetch`. A batch that is never asked for is dropped.
PREFETCHED_MAX = 8

#: The options of a table that its module takes too.
RETENTION = ("admit_after", "sketch_bytes", "ttl", "evict", "max_rows", "max_bytes")

#: A module's entry in a checkpoint of Lightning. It stops a load that would leave the tables out.
MARK = "rows_in_mneme"

_WHAT_IS_TRACED = (
    "torch.export takes a module in eval() mode with tensors of ids, and torch.compile without "
    "fullgraph takes any"
)

#: Makes `torch.compile` run a method between its graphs.
eager = torch.compiler.disable(reason=f"it looks up a mneme table: {_WHAT_IS_TRACED}")

_log = logging.getLogger("mneme")
_wants_dense_only = contextvars.ContextVar("wants_dense_only", default=False)


@contextlib.contextmanager
def dense_only() -> Iterator[None]:
    """Lets `state_dict` leave the tables out, for a caller that saves or loads them too."""
    token = _wants_dense_only.set(True)
    try:
        yield
    finally:
        _wants_dense_only.reset(token)


def is_dense_only() -> bool:
    """Whether the caller is within `dense_only`."""
    return _wants_dense_only.get()


def dense_state_dict(model: torch.nn.Module) -> dict[str, Any]:
    """The `state_dict` of a model without its tables, for a program that saves these separately."""
    with dense_only():
        return dict(model.state_dict())


class TableModule(torch.nn.Module):
    """A module whose rows are in tables. They are not among its parameters."""

    #: Whether `parameters()` has yet to say that it is empty.
    _warns_of_parameters = True
    #: Whether `requires_grad_(True)` has said that it is trained among frozen parameters.
    _is_unfrozen = False
    #: Whether a parent has frozen it, and so may unfreeze it.
    _is_frozen_by_parent = False
    #: Whether the nodes pool its bags.
    pool_at_nodes = False
    #: The batches of `prefetch` that no lookup has taken yet.
    _prefetched: Sequence[Prefetch] = ()

    def __init__(
        self,
        sources: Sequence[Source],
        freeze: bool,
        device: torch.device | str | None,
        dtype: torch.dtype | None,
    ) -> None:
        super().__init__()
        self.sources = list(sources)
        #: A frozen module creates no rows and has no gradients, as one in `eval()` mode.
        self.freeze = freeze
        # `Module.to` converts this buffer, which thus has the device and dtype of the output.
        like = torch.empty(0, device=device, dtype=dtype)
        self.register_buffer("_like", like, persistent=False)

    def requires_grad_(self, requires_grad: bool = True) -> Any:
        """Freezes or unfreezes the module. That also undoes a parent's `requires_grad_(False)`."""
        self.freeze, self._is_unfrozen = not requires_grad, requires_grad
        self._is_frozen_by_parent = False
        return self

    def named_modules(self, *arguments: Any, **options: Any) -> Any:
        """A parent's `requires_grad_` passes here on its way to the parameters. An empty parameter
        would change the state of the dense optimizer, so that its checkpoints would not load."""
        wanted = None if torch.compiler.is_dynamo_compiling() else private.requires_grad_of_caller()
        if wanted is not None and (self._is_frozen_by_parent if wanted else not self.freeze):
            self.freeze = self._is_frozen_by_parent = not wanted
        return super().named_modules(*arguments, **options)

    def named_parameters(
        self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True
    ) -> Any:
        """There are none. A module that is trained warns once, as does its `parameters()`."""
        # torch's own walks over all modules ask each of them with recurse=False.
        if recurse and self._warns_of_parameters and not self.freeze:
            for source in [source for source in self.sources if not source.is_sealed][:1]:
                self._warns_of_parameters = False
                warnings.warn(
                    f"the rows of table '{source.table.name}' are not among parameters(): freeze "
                    "them with their module's requires_grad_(False), and train them with "
                    "mneme.torch.Optimizer",
                    stacklevel=2,
                )
        return super().named_parameters(prefix, recurse, remove_duplicate)

    def _is_sealed(self) -> bool:
        return all(source.is_sealed for source in self.sources)

    def _is_training(self) -> bool:
        # `no_grad` counts as training: reentrant activation checkpointing runs its first pass under
        # it, and that pass must read the same rows as the second.
        return self.training and not self.freeze and not torch.is_inference_mode_enabled()

    def _takes_operator(self, *ids: Any) -> bool:
        """Whether a lookup is being traced, and is one that the operator can make."""
        is_recorded = (
            torch.compiler.is_compiling() or torch.jit.is_tracing() or private.is_transformed()
        )
        return (
            is_recorded
            and (not self.training or self.freeze or self._is_sealed())
            and all(isinstance(own, torch.Tensor) for own in ids)
            and not any(source.has_strings for source in self.sources)
        )

    def _refuse_tracing(self, input: Any) -> None:
        """A tracer would record the rows of its example, or no rows at all."""
        if is_traced(input) or (
            private.is_transformed()
            and torch.is_grad_enabled()
            and self._is_training()
            and not self._is_sealed()
        ):
            name = self.sources[0].name
            raise RuntimeError(f"this lookup in table '{name}' cannot be traced: {_WHAT_IS_TRACED}")

    def __prepare_scriptable__(self) -> None:
        name = self.sources[0].name
        raise RuntimeError(f"torch.jit.script cannot look up table '{name}': {_WHAT_IS_TRACED}")

    def _uses(self) -> list[Use]:
        is_training = self._is_training()
        return [source.use(is_training) for source in self.sources]

    def _look_up(self, features: list[Feature], **options: Any) -> list[torch.Tensor]:
        """`options` are those of the engine."""
        uses, prefetched = self._uses(), self._prefetched
        outputs = engine.look_up(
            uses, features, self._like, self.pool_at_nodes, prefetched=prefetched, **options
        )
        if prefetched:  # the batches before the one that was taken are dropped too
            taken = [at for at, own in enumerate(prefetched) if not own.tables]
            self._prefetched = prefetched[max(taken, default=-1) + 1 :]
        for use in uses:
            source = use.source
            source.is_in_use = True
            if use.is_trained and source.gradient is not None:
                source.gradient.begins_pass = True
                source.gradient.watch.on_lookup(source.name)
        return outputs

    def _features_to_prefetch(self, input: Any) -> list[Feature]:
        """The features of an input, or none if the nodes pool them."""
        raise NotImplementedError

    def _prefetch(self, input: Any) -> None:
        if not (features := self._features_to_prefetch(input)):
            warnings.warn("prefetch does nothing for bags that the nodes pool", stacklevel=3)
            return
        prefetch = Prefetch()
        prefetch.is_for_one_lookup = True
        prefetch.add(self._uses(), features)
        prefetch.watch()
        prefetch.submit()
        self._prefetched = [*self._prefetched, prefetch][-PREFETCHED_MAX:]

    def _refuse_copy(self, what: str, remedy: str) -> None:
        """A sealed table is not trained, so its name is all that a copy needs."""
        for source in self.sources:
            if not source.is_sealed:
                name = source.table.name
                raise RuntimeError(f"{what} would not have the rows of table '{name}': {remedy}")

    def _save_to_state_dict(self, *arguments: Any, **options: Any) -> None:
        if not _wants_dense_only.get():
            remedy = (
                "call mneme.torch.save, or mneme.torch.dense_state_dict for the rest alone; for a "
                "trainer use mneme.lightning.Tables, mneme.accelerate.Accelerator or "
                "mneme.transformers.Trainer"
            )
            self._refuse_copy("a state_dict", remedy)

    def _load_from_state_dict(self, state: Mapping[str, Any], prefix: str, *rest: Any) -> None:
        errors = rest[-1]
        for name in (name for name in state if name.startswith(prefix)):
            if name != prefix + MARK and is_dense_only():
                continue  # a trainer has built a model from its files, with random embeddings
            if name != prefix + MARK:
                errors.append(
                    f"{name}: load_state_dict sets no rows of a table: call from_pretrained"
                )
            elif not self._is_sealed():
                errors.append(
                    f"{name}: the rows are beside this checkpoint: call mneme.lightning.load, or "
                    "give its path to a trainer that has mneme.lightning.Tables"
                )

    def __getstate__(self) -> Any:
        remedy = "call mneme.torch.save, or make a new module to use the same table"
        self._refuse_copy("a copy or pickle of the module", remedy)
        return {**super().__getstate__(), "_prefetched": ()}


def is_traced(input: Any) -> bool:
    """Whether `torch.export`, `torch.jit.trace` or `torch.fx` records this call."""
    is_proxy = isinstance(input, torch.fx.Proxy)
    return is_proxy or torch.compiler.is_exporting() or bool(torch.jit.is_tracing())


def table_modules(model: torch.nn.Module) -> Iterator[tuple[str, TableModule]]:
    """The modules of tables in a model, with their names."""
    return ((name, own) for name, own in model.named_modules() if isinstance(own, TableModule))


def set_retention(source: Source, options: Mapping[str, Any]) -> Source:
    """Gives a table the options for admitting and removing rows that its module was given."""
    if unknown := [name for name in options if name not in RETENTION]:
        raise TypeError(f"unexpected keyword argument '{unknown[0]}'")
    if options:
        source.table.set(**options)
    return source


def _refuses_sizes(init: F) -> F:
    """Makes a constructor say what to do when it gets the arguments of torch's own module."""

    @functools.wraps(init)
    def checked(self: Any, *arguments: Any, **options: Any) -> None:
        first = arguments[0] if arguments else options.get("num_embeddings")
        if isinstance(first, (int, np.integer)):
            raise TypeError(
                f"{type(self).__name__} takes a table, not sizes: give it "
                "client.create_table(name, dim=embedding_dim, exist_ok=True)"
            )
        init(self, *arguments, **options)

    return cast(F, checked)


class _OneTable(TableModule):
    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name != "weight":
                raise
        raise AttributeError(
            f"{type(self).__name__} has no weight, because its rows are in a table: read them with "
            "module.table.pull(ids), and set them with from_pretrained(weights, table)"
        )

    @property
    def table(self) -> Table:
        """The table."""
        return self.sources[0].table

    @property
    def embedding_dim(self) -> int:
        """The elements of a row."""
        return self.sources[0].dim

    @property
    def num_embeddings(self) -> int | None:
        """The rows of a dense table. `None` for a hashed one."""
        return self.sources[0].rows

    @property
    def padding_idx(self) -> int | str | None:
        """The id that is neither pulled nor trained."""
        return self.sources[0].padding

    @classmethod
    def from_pretrained(
        cls: type[M], embeddings: torch.Tensor, table: Table, freeze: bool = True, **options: Any
    ) -> M:
        """Assigns row `i` of `embeddings` to key `i` of `table`, and returns a module of it.

        `options` are those of the constructor. As in torch, the module is frozen by default,
        `padding_idx` reads as its row of `embeddings`, and a negative one counts from their end.
        It warns where the table will give other results than torch.
        """
        defaults = {"device": embeddings.device, "dtype": embeddings.dtype}
        make: Callable[..., M] = cls
        module = make(table, freeze=freeze, **{**defaults, **options})
        source, shape = module.sources[0], tuple(embeddings.shape)
        if shape[1:] != (source.dim,) or source.rows not in (None, shape[0]):
            raise ValueError(f"embeddings have shape {shape}, which does not fit {table}")
        given = options.get("padding_idx")
        if isinstance(given, (int, np.integer)) and source.rows is None and -shape[0] <= given < 0:
            source.negative_padding, source.padding = int(given), shape[0] + int(given)
        if isinstance(source.padding, int) and 0 <= source.padding < shape[0]:
            source.padding_row.copy_(embeddings.detach()[source.padding])
        before = table.describe()
        for _ in assign(table, embeddings):
            continue
        for line in _differences(module, embeddings.detach(), given is not None, before):
            warnings.warn(f"table '{table.name}' {line}", stacklevel=2)
        return module

    def prefetch(self, input: Ids) -> None:
        """Begins to pull the rows of a later `forward` in the background.

        That lookup pulls the rows again that this job has changed meanwhile.
        """
        self._prefetch(input)

    def _features_to_prefetch(self, input: Ids) -> list[Feature]:
        return [] if self.pool_at_nodes else [each_id(0, self.sources[0].ids(input))]

    def _pull_by_operator(self, ids: torch.Tensor) -> Pulled:
        rows, index, padding = operators.pull(self.sources, [ids.reshape(-1)], self._like.device)[0]
        return Pulled(rows, index.view_as(ids), padding)

    def extra_repr(self) -> str:
        return f"'{self.table.name}', {self.embedding_dim}"


def assign(table: Table, embeddings: torch.Tensor) -> Iterator[int]:
    """Assigns row `i` to key `i`, piece by piece. Yields the number of rows that are done."""
    piece = max(1, ASSIGNED_AT_ONCE // table.dim)
    for first in range(0, len(embeddings), piece):
        rows = embeddings.detach()[first : first + piece].to("cpu", torch.float32)
        table.push(np.arange(first, first + len(rows)), rows, mode="assign")
        yield first + len(rows)


def _differences(
    module: _OneTable, embeddings: torch.Tensor, has_padding_idx: bool, before: Any
) -> Iterator[str]:
    """How a table that was `before` and has been given `embeddings` differs from torch's module."""
    source, own = module.sources[0], before["padding_key"]
    if isinstance(module, Embedding) and source.padding_row.any():
        yield (
            f"has a row at padding_idx {source.padding} that is not zero. Other modules with this "
            "padding_idx read zeros: leave it out where you serve, or call mneme.torch.load there"
        )
    keys = np.arange(min(len(embeddings), max(1, COMPARED_MAX // source.dim)))
    if own is not None:
        keys = keys[keys != int(own)]
        if int(own) < len(embeddings) and (int(own) != source.padding or not has_padding_idx):
            yield f"neither keeps nor trains the row of its padding_key {own}: make it padding_idx"
    stored = torch.empty(len(keys), source.dim, dtype=torch.float32, device="cpu")
    source.table._without_staleness().pull(keys, out=stored)
    if not torch.equal(stored.double(), embeddings[keys].to("cpu", torch.float64)):
        yield f"has rounded these {embeddings.dtype} rows: f32 is the widest dtype of a table"
    if not module.freeze and source.rows is None and before["rows"] and before["state_bytes"]:
        yield "keeps the optimizer state of the rows that it had: call table.reset() first"
    if before.get("ttl_ms") or before.get("evict"):
        yield "may remove these rows, because it has ttl or evict: use a table without these"


class Embedding(_OneTable):
    """`torch.nn.Embedding` with its rows in `table`.

    In training it creates the rows that are missing. In `eval()` mode, with `freeze=True` and on a
    sealed table it changes nothing, and an id without a row reads as the table's default row.
    `padding_idx` reads as zeros and is not trained; by default it is the table's `padding_key`.
    `device` and `dtype` are those of the output.

    `admit_after`, `sketch_bytes`, `ttl`, `evict`, `max_rows` and `max_bytes` are passed to
    `table.set`, which refuses them if they would remove rows.
    """

    #: Whether the table has a row at `padding_idx` that is not zero, until the first lookup.
    _has_stored_padding = False

    @_refuses_sizes
    def __init__(
        self,
        table: Table,
        *,
        padding_idx: int | str | None = None,
        freeze: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
        **retention: Any,
    ) -> None:
        source = set_retention(Source(table, padding_idx), retention)
        super().__init__([source], freeze, device, dtype)
        if padding_idx is not None and (source.is_sealed or freeze):
            with contextlib.suppress(MnemeError):
                row = torch.empty_like(source.padding_row[None])
                _, status = table.pull(source.ids([source.padding]), out=row, return_status=True)
                self._has_stored_padding = bool(status[0] == Status.FOUND and row.any())

    def forward(self, input: Ids) -> torch.Tensor:
        """The row of each id: a tensor, or an array or nested list of integers or strings."""
        if not self._takes_operator(input):
            return self._forward(input)
        rows, index, _ = self._pull_by_operator(input)
        return torch.nn.functional.embedding(index, rows).to(self._like.dtype)

    @eager
    def _forward(self, input: Ids) -> torch.Tensor:
        self._refuse_tracing(input)
        source = self.sources[0]
        ids = source.ids(input)
        if self._has_stored_padding:
            self._has_stored_padding = False
            if not source.padding_row.any():
                _log.warning(
                    f"padding_idx {source.padding} reads as zeros, and its row in table "
                    f"'{source.name}' is not zero: if the model was trained with that row, leave "
                    "padding_idx out here, or serve it with mneme.torch.attach"
                )
        return self._look_up([each_id(0, ids)], shape=(*ids.shape, source.dim), given=input)[0]


class EmbeddingBag(_OneTable):
    """`torch.nn.EmbeddingBag` with its rows in `table`. `mode` is "sum", "mean" or "max".

    `padding_idx` is left out of its bag. With `pool_at_nodes=True`, the nodes add up sums and means
    without weights, which is faster for long bags and may change their last bits. The other options
    are those of `Embedding`.
    """

    @_refuses_sizes
    def __init__(
        self,
        table: Table,
        *,
        mode: str = "mean",
        include_last_offset: bool = False,
        pool_at_nodes: bool = False,
        padding_idx: int | str | None = None,
        freeze: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
        **retention: Any,
    ) -> None:
        source = set_retention(Source(table, padding_idx), retention)
        super().__init__([source], freeze, device, dtype)
        self.mode = checked_mode(mode)
        self.include_last_offset, self.pool_at_nodes = include_last_offset, pool_at_nodes

    def forward(
        self,
        input: Ids,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """One row for each bag: a row of two-dimensional ids, or the ids from an offset on."""
        if not self._takes_operator(input):
            return self._forward(input, offsets, per_sample_weights)
        pulled = self._pull_by_operator(input)
        bags = pool(pulled, offsets, per_sample_weights, self.mode, self.include_last_offset)
        return bags.to(self._like.dtype)

    @eager
    def _forward(self, input: Ids, offsets: Any, weights: Any) -> torch.Tensor:
        self._refuse_tracing(input)
        source = self.sources[0]
        ids, name = source.ids(input), f"the input of table '{source.name}'"
        if weights is not None and (shape := tuple(np.shape(weights))) != (own := tuple(ids.shape)):
            raise ValueError(f"{name} has ids of shape {own} and weights of shape {shape}")
        bags = bags_of(name, 0, self.mode, ids, offsets, weights, self.include_last_offset)
        return self._look_up([bags])[0]

    def extra_repr(self) -> str:
        return f"{super().extra_repr()}, mode='{self.mode}'"
