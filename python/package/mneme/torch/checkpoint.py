"""Checkpoints of a model with its tables.

A checkpoint is a snapshot of the tables, and a folder with `checkpoint.pt`, which names the
snapshot and has all other state. That file is replaced last, so a failed `save` leaves the earlier
checkpoint whole.
"""

from __future__ import annotations

import contextlib
import io
import logging
import os
import pathlib
import pickle
import warnings
import zipfile
from collections.abc import Mapping, Sequence, Set
from typing import Any

import torch

from mneme import files, writes
from mneme.client import Client
from mneme.errors import FileError, InvalidError, MnemeError, TableStateError
from mneme.torch import fence, places
from mneme.torch.attached.rules import bind_loaded
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import attached
from mneme.torch.combined import sparse_of
from mneme.torch.extra_state import is_extra
from mneme.torch.lookup import Source
from mneme.torch.modules import dense_only, dense_state_dict
from mneme.torch.pushes import Pusher, unfinished
from mneme.torch.ranks import Ranks, together
from mneme.torch.restoring import Erased, Saved
from mneme.torch.wrappers import embeddings, plain_name, torchrec_adapter, unwrapped

MANIFEST = "checkpoint.pt"

#: The subfolder that has the snapshot, unless a repository has it.
TABLES = "tables"

#: Where a trainer's checkpoint has its tables.
SUBFOLDER = "mneme"

#: The most bytes that a checkpoint may unpack to, for each of its own. torch does not compress.
CLAIM_RATIO_MAX = 100

_log = logging.getLogger("mneme")


def save(
    model: torch.nn.Module,
    folder: str | os.PathLike[str],
    state: Mapping[str, Any] | None = None,
    *,
    repository: str | None = None,
    process_group: Any = None,
) -> None:
    """Writes a model's parameters, and a snapshot of its mutable tables at one step.

    Call it between two steps. `state` has what else to save by name: optimizers, schedulers and
    anything else with a `state_dict`, or values that `torch.load(weights_only=True)` reads. A
    checkpoint in `folder` is replaced once this one is whole. With `repository` the nodes write the
    snapshot there, and the earlier checkpoint's snapshot is kept.

    Rank 0 writes its own parameters, and the tables of all ranks. All ranks must call it, unless
    they train synchronously: those are at one step already, so the call returns at once on the
    other ranks.
    """
    model = unwrapped(model)
    ranks = Ranks.of(process_group, places.devices(model))
    _save(model, pathlib.Path(folder), ranks, state or {}, repository, has_dense=True)


def save_tables(model: torch.nn.Module, folder: pathlib.Path) -> None:
    """`save` for a trainer that writes all other state itself.

    A program may let only rank 0 save, so the ranks do not meet for a model that nothing trains.
    """
    model = unwrapped(model)
    ranks = Ranks.of(None, places.devices(model))
    if places.pushers(model):
        _save(model, folder, ranks, {})
    elif ranks is None or ranks.rank == 0:
        _save(model, folder, None, {})


def load_tables(model: torch.nn.Module, folder: pathlib.Path, erased: Erased) -> None:
    """Loads what `save_tables` wrote. A model without mutable tables needs no such folder."""
    if folder.exists():
        for source in places.sources(model).values():
            erased.check_current(source.table)
        load(model, folder, erased_keys=erased.keys, allow_erased=erased.is_allowed)
    elif places.sources(model):
        raise FileError(
            f"{folder} with the checkpoint's tables is missing: copy it there too, "
            "or leave the adapter out if the checkpoint was saved without it"
        )


def _save(
    model: torch.nn.Module,
    folder: pathlib.Path,
    ranks: Ranks | None,
    state: Mapping[str, Any],
    repository: str | None = None,
    has_dense: bool = False,
) -> None:
    files.local_path("folder", folder)
    pushers = places.pushers(model)
    is_writer, by_rank = ranks is None or ranks.rank == 0, {}
    if ranks is not None and pushers and all(pusher.is_synchronous for pusher in pushers):
        by_rank, ranks = _known_tables(pushers, ranks), None
    elif places.attached(model) and not pushers:
        ranks = None
    with together(ranks, "the checkpoint"):
        fence.check(places.sources(model).values())
        places.finish_steps(model, "save")
        for source in places.sources(model).values():
            source.table.flush()
    if ranks is not None:
        by_rank = _gathered_tables(model, state, ranks)
    with together(ranks, "the checkpoint"):
        if is_writer:
            with dense_only():  # the snapshot has the optimizer state of attached tables
                others = {name: _state_of(own) for name, own in state.items()}
                saved = {"model": _dense(model) if has_dense else None, "state": others, **by_rank}
                _write(model, folder, saved, repository)


def _differ(by_rank: Sequence[Sequence[places.Entry]]) -> bool:
    return len({frozenset(entry["name"] for entry in own) for own in by_rank}) > 1


def _known_tables(pushers: set[Pusher], ranks: Ranks) -> dict[str, Any]:
    """The tables of synchronous ranks, if they differ, as their optimizers have learnt them."""
    size = max(len(pusher.entries) for pusher in pushers)
    by_rank: list[list[places.Entry]] = [[] for _ in range(size)]
    for pusher in pushers:
        if len(pusher.entries) != ranks.size:
            raise InvalidError(
                "the checkpoint would lack tables that only ranks outside the optimizer's process "
                "group have: give save and the optimizer the same process_group"
            )
        for own, known in zip(by_rank, pusher.entries):
            own += [{**entry, "steps": pusher.steps[entry["name"]]} for entry in known]
    return {"ranks": by_rank} if _differ(by_rank) else {}


def _gathered_tables(model: torch.nn.Module, state: Mapping[str, Any], ranks: Ranks) -> Any:
    """The tables of asynchronous ranks, if they differ, and the state that differs with them."""
    by_rank = ranks.gather(places.entries(model))
    if not _differ(by_rank):
        return {}
    # These are the optimizers of tables, and their schedulers.
    own = {name: _state_of(part) for name, part in state.items() if sparse_of(part) is not None}
    return {"ranks": by_rank, "rank_states": ranks.gather(own)}


def _write(
    model: torch.nn.Module, folder: pathlib.Path, saved: dict[str, Any], repository: str | None
) -> None:
    client = _client(model)
    earlier = _read(folder) if (folder / MANIFEST).exists() else None
    saved["tables"] = {entry["place"]: entry for entry in places.entries(model)}
    names = sorted({entry["name"] for entry in _all_entries(saved)})
    if names and client is None:
        raise InvalidError(f"rank 0 cannot save {names}: give its model a mutable table too")
    for name, value in (*saved["state"].items(), *(saved["model"] or {}).items()):
        _check_loadable(name, value)
    _check_loadable("repository", repository)
    folder.mkdir(parents=True, exist_ok=True)
    snapshot, pending = None, folder / f"{MANIFEST}.{os.getpid()}"
    if client is not None:
        snapshot = client.snapshots(repository or folder / TABLES).create(names).name
    saved.update(snapshot=snapshot, repository=repository)
    try:
        fence.check_now(places.sources(model).values())
        with open(pending, "wb") as out:
            torch.save(saved, out)
            out.flush()
            os.fsync(out.fileno())
    except BaseException:
        pending.unlink(missing_ok=True)
        _delete(client, repository or folder / TABLES, snapshot)
        raise
    pending.replace(folder / MANIFEST)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    for rows, entry in _attached(model, saved["tables"]).items():
        if rows.reload and rows.reload[1] == rows.version:  # the earlier snapshot may go
            _saved(model, folder, saved, Erased()).allow_reload(rows, entry)
    if earlier is not None and not earlier["repository"]:
        _delete(client, folder / TABLES, earlier["snapshot"])


def _attached(model: torch.nn.Module, entries: Any) -> dict[Rows, places.Entry]:
    """The attached tables that have one of these entries at their place."""
    at = ((rows, f"{name}[0]") for name, rows in places.attached(model).items())
    return {rows: entries[place] for rows, place in at if place in entries}


def _saved(model: torch.nn.Module, folder: pathlib.Path, saved: Any, erased: Erased) -> Saved:
    """The snapshot that the contents of a `checkpoint.pt` name."""
    if (client := _client(model)) is None:
        raise InvalidError(f"rank 0 cannot load {folder}: give its model a mutable table too")
    users: list[Any] = [*places.attached(model).values(), *places.sources(model).values()]
    has_read = any(own.is_in_use for own in users)
    place = saved["repository"] or folder.absolute() / TABLES
    return Saved(client, folder, place, saved["snapshot"], has_read, erased)


def _dense(model: torch.nn.Module) -> dict[str, Any]:
    """The model's state without its tables."""
    return {plain_name(model, name): value for name, value in _own_state(model).items()}


def _own_state(model: torch.nn.Module) -> dict[str, Any]:
    """`dense_state_dict`. It must be the same on all ranks."""
    state = dense_state_dict(model)
    for name, value in state.items():
        if getattr(value, "placements", ()) and not all(
            own.is_replicate() or size == 1
            for own, size in zip(value.placements, value.device_mesh.shape)
        ):
            raise InvalidError(
                f"each rank has a part of {name}, and the checkpoint would have only that of rank "
                "0: give mneme.torch.dense_state_dict(model) to torch.distributed.checkpoint, and "
                "only the modules of tables to mneme.torch.save and load"
            )
    return state


def _check_loadable(name: str, value: Any) -> None:
    """Raises if `load` could not read the value back."""
    if type(value) is torch.Tensor:
        return
    try:
        with io.BytesIO() as buffer:
            torch.save({name: value}, buffer)
            buffer.seek(0)
            torch.load(buffer, map_location="cpu", weights_only=True)
    except (pickle.PickleError, AttributeError, TypeError) as error:
        raise TypeError(
            f"cannot save {name!r}, because load unpickles only tensors and plain Python values: "
            "convert what it holds, for example with float(), str() or vars()"
        ) from error


def _delete(client: Client | None, place: Any, snapshot: str | None) -> None:
    """Deletes a snapshot that no checkpoint names."""
    try:
        if client is not None and snapshot is not None:
            client.snapshots(place).delete(snapshot)
    except MnemeError as error:
        warnings.warn(f"an unused snapshot was not deleted: {error}", RuntimeWarning, stacklevel=4)


def load(
    model: torch.nn.Module,
    folder: str | os.PathLike[str],
    state: Mapping[str, Any] | None = None,
    *,
    tables: bool = True,
    parameters: bool = True,
    rows_only: bool = False,
    strict: bool = True,
    refuse_erased: bool = False,
    process_group: Any = None,
    erased_keys: Any = None,
    allow_erased: bool = False,
) -> dict[str, Any]:
    """Loads what `save` wrote. It replaces all rows and optimizer state of the model's tables.

    The tables are those of the modules at the same places, whatever their names and cluster. Where
    ranks have different tables, they are found by name first. Sealed tables stay as they are, and
    with `tables=False` all do. The subfolder `mneme` of a trainer's checkpoint has only tables.

    A dense table may be longer than the checkpoint's. `rows_only=True` leaves the tables' optimizer
    state out. With `strict=False`, it loads the tables and parameters that both have, and tells the
    logger `mneme` of the others. `parameters=False` loads no layers, for a model whose layers have
    other shapes. Extra state, such as a vocabulary, is loaded with the tables all the same.

    Each object in `state` gets its `load_state_dict`. Returns all saved state by name. All ranks
    must call it and see the folder. The snapshot is verified before the first row is replaced.
    Another job that trains these tables then raises `TableStateError` when it steps, saves or
    publishes.

    A checkpoint that is older than an erasure of one of its tables raises `TableStateError` before
    any change, unless `erased_keys` lists all keys or string ids that were erased from that table.
    Their rows are left out. It maps the names of the model's tables to keys, or is the keys of the
    only table, or a function that returns either. `allow_erased` brings the rows back, with a
    warning, unless `refuse_erased` overrides it.
    """
    if not (tables or parameters or state):
        raise ValueError("tables=False and parameters=False leave nothing to load: drop one")
    model, folder = unwrapped(model), files.local_path("folder", folder)
    ranks = Ranks.of(process_group, places.devices(model))
    sources = places.sources(model) if tables else {}
    # Rank 0 may still be saving, and the others pushing.
    with together(ranks, "the checkpoint"):
        for source in sources.values():
            if overlapping := unfinished.get(source.identity):
                overlapping.abandon()
            if source.gradient is not None:
                source.gradient.clear()
                source.gradient.watch.on_clear()
                source.gradient.pusher.abandon()
            with contextlib.suppress(MnemeError):  # these rows are about to be replaced
                source.table.flush()
    with together(ranks, "the checkpoint"):
        saved = _read(folder)
        if not parameters:  # a vocabulary belongs to the rows
            every = (saved["model"] or {}).items() if tables else ()
            saved["model"] = {name: own for name, own in every if is_extra(name)} or None
        _rename(model, saved)
        found = _find(model, folder, saved, ranks, strict) if tables else {}
        names = _new_names(folder, found, sources)
        if tables:
            _warn_of_unloaded(model, saved)
    erased = Erased(erased_keys if tables else None, allow_erased and not refuse_erased)
    if tables:
        erased = _check_not_erased(model, folder, saved, names, ranks, erased, strict)
    with together(ranks, "the checkpoint"):
        _load_process(model, folder, saved, state or {}, ranks, strict, tables, parameters)
        _load_entries(model, folder, saved, found)
    told = ranks.gather((names, places.entries(model))) if ranks else [(names, [])]
    for pusher in places.pushers(model) if tables else ():
        if len(pusher.entries) == len(told):
            pusher.learn([entries for _, entries in told])
    with together(ranks, "the checkpoint"):
        if tables and (ranks is None or ranks.rank == 0):
            by_rank = [names for names, _ in told]
            if wanted := _names_to_restore(model, folder, saved, by_rank, strict):
                snapshot = _saved(model, folder, saved, erased)
                rows_only = snapshot.restore(wanted, _attached(model, found), rows_only)
    writes.discard_all()
    rows_only = ranks.gather(rows_only)[0] if ranks else rows_only
    for place in found if rows_only else ():
        sources[place].steps = 0
    for rows, entry in _attached(model, found).items():
        rows.reopen()
        rows.note_loaded("rows" if rows_only else "snapshot")
        _saved(model, folder, saved, erased).allow_reload(rows, entry)
    restorer = _client(model) if found else None
    for source in (sources[place] for place in found):
        if (ranks and ranks.rank) or source.table._client is not restorer:
            fence.accept(source)
    for own in (state or {}).values() if tables else ():
        bind_loaded(own)
    return dict(saved["state"])


def _check_not_erased(
    model: torch.nn.Module,
    folder: pathlib.Path,
    saved: Any,
    names: dict[str, str],
    ranks: Ranks | None,
    erased: Erased,
    strict: bool,
) -> Erased:
    """Raises if the load would undo an erasure. Returns `erased` with its keys listed."""
    own = names, [source.table.name for source in places.sources(model).values()]
    of_ranks = ranks.gather(own) if ranks else [own]
    with together(ranks, "the checkpoint"):
        erased = erased.listed()
        known = sorted({name.rpartition("/")[2] for _, tables in of_ranks for name in tables})
        for name in erased.keys:
            if name is None and len(known) == 1 or name and name.rpartition("/")[2] in known:
                continue
            fault = f"names '{name}'" if name else "needs the table of its keys"
            raise InvalidError(f"erased_keys {fault}: name one of the model's tables, {known}")
        for name, rows in attached(model):
            is_plain = name in (saved["model"] or ()) and not strict and not erased.is_allowed
            if is_plain and rows.table()._erased_ms():
                raise TableStateError(
                    f"{folder} has the rows of table '{rows.name}' among its parameters, and "
                    "would bring erased rows back: give allow_erased=True, and erase them again"
                )
        every = {old: new for own, _ in of_ranks for old, new in own.items()}
        if every and not (ranks and ranks.rank):
            _saved(model, folder, saved, erased).check_not_erased(every)
    return erased


def _warn_of_unloaded(model: torch.nn.Module, saved: Any) -> None:
    """Names the embeddings that do not get the rows which the checkpoint has for them."""
    plain = [name for name, _ in embeddings(model) if name not in places.attached(model)]
    if plain := [name for name in plain if f"{name}[0]" in saved["tables"]]:
        warnings.warn(f"{plain} get no rows from the checkpoint: attach them first", stacklevel=3)
    for name, rows in places.attached(model).items():
        if rows.is_served and not rows.source.is_sealed and f"{name}[0]" in saved["tables"]:
            warnings.warn(
                f"table '{rows.name}' keeps its newest rows, which do not belong to these "
                "parameters: to evaluate a checkpoint, attach under another prefix without "
                "serve=True; or give load tables=False",
                stacklevel=3,
            )
            return


def _rename(model: torch.nn.Module, saved: Any) -> None:
    """Gives the entries of a checkpoint the names that they have in `model`, with its wrappers."""
    if saved["model"] is not None:
        own = {plain_name(model, name): name for name in _own_state(model)}
        saved["model"] = {
            own.get(name) or own.get(plain_name(model, name), name): value
            for name, value in saved["model"].items()
        }
    saved["tables"] = {
        places.place(model, *place[:-1].rsplit("[", 1)): entry
        for place, entry in saved["tables"].items()
    }
    # A collection of mneme has several tables at one module, and that of TorchRec a bag for each.
    for path, module in model.named_modules() if (adapter := torchrec_adapter()) else ():
        for at, bag in enumerate(adapter.bag_names(module)):
            if entry := saved["tables"].pop(places.place(model, path, at), None):
                saved["tables"][places.place(model, f"{path}.{bag}".lstrip("."), 0)] = entry


def _all_entries(saved: Any) -> list[places.Entry]:
    return [*(entry for own in saved.get("ranks", ()) for entry in own), *saved["tables"].values()]


def _find(
    model: torch.nn.Module, folder: pathlib.Path, saved: Any, ranks: Ranks | None, strict: bool
) -> dict[str, places.Entry]:
    """The checkpoint's entry for each place of a mutable table in the model."""
    sources, sealed = places.sources(model), places.sources(model, sealed=True)
    named = {entry["name"]: entry for entry in _all_entries(saved)}
    by_name = {place: named.get(source.table.name, {}) for place, source in sources.items()}
    by_place, by_rank = saved["tables"], saved.get("ranks")
    if by_rank and all(by_name.values()):
        return by_name
    if by_rank and ranks is not None and ranks.rank and len(by_rank) == ranks.size:
        by_place = {entry["place"]: entry for entry in by_rank[ranks.rank]}
    elif by_rank and (ranks is None or len(by_rank) != ranks.size):
        wanted = [source.table.name for source in sources.values()]
        raise InvalidError(
            f"{folder} has the tables {list(named)} of {len(by_rank)} ranks, the model {wanted}: "
            "use these names, or as many ranks"
        )
    if set(by_place) - set(sealed) == set(sources) or not strict:
        _log_left_out(folder, "tables", by_place.keys() - sealed.keys(), sources.keys())
        return {place: by_place[place] for place in sources if place in by_place}
    if ranks is not None and all(by_name.values()):
        return by_name
    remedy = "strict=False loads those that both have, and tables=False only the parameters"
    if any(f"{name}[0]" in set(by_place) - {*sources, *sealed} for name, _ in embeddings(model)):
        remedy = "for a plain model call mneme.torch.attach, load, and then mneme.torch.detach"
    raise InvalidError(
        f"{folder} has the tables {list(by_place)}, the model {list(sources)}: {remedy}"
    )


def _log_left_out(folder: pathlib.Path, what: str, saved: Set[str], own: Set[str]) -> None:
    if unused := sorted(saved - own):
        _log.warning("the model lacks the %s %s of %s, which are left out", what, unused, folder)
    if lacking := sorted(own - saved):
        _log.warning("%s lacks the %s %s, which stay as they are", folder, what, lacking)


def _new_names(folder: pathlib.Path, found: Any, sources: Mapping[str, Source]) -> dict[str, str]:
    """The name of the model's table for each table of the checkpoint."""
    pairs = {(entry["name"], sources[place].table.name) for place, entry in found.items()}
    names = dict(pairs)
    if len(set(names.values())) != len(pairs):
        raise InvalidError(f"the modules of {folder} share tables differently: {sorted(pairs)}")
    return names


def _load_process(
    model: torch.nn.Module,
    folder: pathlib.Path,
    saved: Any,
    state: Mapping[str, Any],
    ranks: Ranks | None,
    strict: bool,
    tables: bool,
    parameters: bool,
) -> None:
    """Loads the state that each process has for itself."""
    if absent := [name for name in state if name not in saved["state"]]:
        raise InvalidError(f"{folder} has no state {absent}: it has {list(saved['state'])}")
    for name, own in state.items():
        if _is_of_another_optimizer(own, saved["state"][name]):
            raise InvalidError(
                f"{name!r} in {folder} was saved by another optimizer than {type(own).__name__}: "
                "leave it out of this load"
            )
    if ranks is not None and len(saved.get("rank_states", ())) == ranks.size:
        saved["state"].update(saved["rank_states"][ranks.rank])
    if saved["model"] is not None:
        with dense_only():
            tensors = model.state_dict(keep_vars=True)
        for name, own in tensors.items():
            if getattr(own, "is_meta", False) and name in saved["model"]:
                # Ties and optimizers keep the tensor.
                made = torch.empty_like(own, device="cpu")
                is_parameter = isinstance(own, torch.nn.Parameter)
                made = torch.nn.Parameter(made, own.requires_grad) if is_parameter else made
                torch.utils.swap_tensors(own, made)
        weights = {name: own.weight for name, own in attached(model)}
        # A weight that was plain in the saved model has its rows among the parameters.
        given = weights | saved["model"] if tables and not strict else saved["model"] | weights
        try:
            keys = model.load_state_dict(given, strict=strict and parameters)
        except RuntimeError as error:
            if tables and "size mismatch" in str(error):
                error.args = (f"{error}\nTo load only the tables, give load parameters=False.",)
            raise
        # A model's own `load_state_dict` may return nothing.
        if keys is not None and not parameters:
            lacking = {*filter(is_extra, keys.missing_keys)}
            _log_left_out(folder, "extra state", {*keys.unexpected_keys}, lacking)
        elif keys is not None and not strict:
            _log_left_out(folder, "parameters", {*keys.unexpected_keys}, {*keys.missing_keys})
    for name, own in state.items():
        if hasattr(own, "load_state_dict"):
            own.load_state_dict(saved["state"][name])


def _is_of_another_optimizer(own: Any, saved: Any) -> bool:
    """torch would load such state, and fail in the next step after the tables have stepped."""
    if not type(own).__module__.startswith("torch.optim.") or not hasattr(own, "defaults"):
        return False
    telling = {"betas", "lr_decay", "nesterov"}
    return any(
        telling & set(group) != telling & set(own.defaults) for group in saved["param_groups"]
    )


def _load_entries(model: torch.nn.Module, folder: pathlib.Path, saved: Any, found: Any) -> None:
    """Loads what the modules keep of their tables."""
    sources = places.sources(model)
    for place, entry in found.items():
        source = sources[place]
        if len(entry["padding_row"]) != source.dim:
            raise InvalidError(
                f"the rows of '{entry['name']}' in {folder} do not fit {source.table}"
            )
        source.steps, source.padding_row = entry["steps"], entry["padding_row"]
    for place, source in {**sources, **places.sources(model, sealed=True)}.items():
        row = saved["tables"].get(place, {}).get("padding_row", ())
        if place not in found and "ranks" not in saved and len(row) == source.dim:
            source.padding_row = row


def _names_to_restore(
    model: torch.nn.Module,
    folder: pathlib.Path,
    saved: Any,
    by_rank: Sequence[dict[str, str]],
    strict: bool,
) -> dict[str, str]:
    """The new names of all ranks' tables. `by_rank` has those that each rank wants."""
    names = {old: new for own in reversed(by_rank) for old, new in own.items()}
    if lacking := {new for own in by_rank for new in own.values()} - set(names.values()):
        line = f"{folder} has no rows for the tables {sorted(lacking)} of other ranks"
        if strict:
            raise InvalidError(f"{line}: strict=False leaves them as they are")
        warnings.warn(f"{line}: they stay as they are", stacklevel=3)
    unused = {entry["name"] for entry in _all_entries(saved)} - set(names)
    if unused and strict and not places.sources(model, sealed=True):
        warnings.warn(f"no rank has the tables {sorted(unused)} of {folder}", stacklevel=3)
    return names


def _read(folder: pathlib.Path) -> Any:
    if not (folder / MANIFEST).is_file():
        raise FileError(f"{folder} has no {MANIFEST}: name a folder that mneme.torch.save wrote")
    refusal = FileError(
        f"{folder / MANIFEST} is damaged, or mneme.torch.save did not write it: name another folder"
    )
    with open(folder / MANIFEST, "rb") as file:
        try:
            # torch takes the memory that each member of the archive claims.
            with zipfile.ZipFile(file) as archive:
                claimed = sum(member.file_size for member in archive.infolist())
            if claimed > CLAIM_RATIO_MAX * os.fstat(file.fileno()).st_size:
                raise ValueError(f"its members claim {claimed} B")
            file.seek(0)
            saved = torch.load(file, map_location="cpu", weights_only=True)
        except Exception as error:  # the type depends on the bytes at which torch stops
            raise refusal from error
    if not isinstance(saved, dict) or not {"tables", "snapshot"} <= set(saved):
        raise refusal
    return saved


def _state_of(own: Any) -> Any:
    return own.state_dict() if hasattr(own, "state_dict") else own


def _client(model: torch.nn.Module) -> Client | None:
    """A client of the mutable tables' cluster. `None` if there is no such table."""
    for own in places.sources(model).values():
        own.table._checked_name()  # snapshots go by name
    clients = {own.identity[0]: own.table._client for own in places.sources(model).values()}
    if len(clients) > 1:
        raise InvalidError(f"a checkpoint needs its tables in one cluster, not in {list(clients)}")
    return next(iter(clients.values()), None)
