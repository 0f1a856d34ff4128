"""Checkpoints of a model with its tables.

A checkpoint is a snapshot of the tables, and a folder with `checkpoint.pt`, which names the
snapshot and has all other state. That file is replaced last, so a failed `save` leaves the earlier
checkpoint whole.
"""

from __future__ import annotations

import contextlib
import io
import os
import pathlib
import pickle
import warnings
import zipfile
from collections.abc import Iterator, Mapping
from typing import Any, Optional, Union

import torch

from mneme.client import Client
from mneme.errors import FileError, InvalidError, MnemeError, PushError
from mneme.torch.lookup import Source
from mneme.torch.modules import dense_state_dict, table_modules
from mneme.torch.pushes import Pusher
from mneme.torch.ranks import Ranks
from mneme.torch.wrappers import plain_name, unwrapped

MANIFEST = "checkpoint.pt"

#: The subfolder that has the snapshot, unless a repository has it.
TABLES = "tables"

#: The most bytes that a checkpoint may unpack to, for each of its own. torch does not compress.
CLAIM_RATIO_MAX = 100


def save(
    model: torch.nn.Module,
    folder: Union[str, os.PathLike[str]],
    state: Optional[Mapping[str, Any]] = None,
    *,
    repository: Optional[str] = None,
    process_group: Any = None,
) -> None:
    """Writes a model's parameters, and a snapshot of its mutable tables at one step.

    Call it between two steps. `state` has what else to save by name: optimizers, schedulers and
    anything else with a `state_dict`, or values that `torch.load(weights_only=True)` reads. A
    checkpoint in `folder` is replaced once this one is whole. With `repository` the nodes write the
    snapshot there, and the earlier checkpoint's snapshot is kept.

    Rank 0 writes. All ranks must call it, unless they train synchronously: those are at one step
    already, so the call returns at once on the other ranks.
    """
    model, folder = unwrapped(model), pathlib.Path(folder)
    ranks = Ranks.of(process_group, (module._like.device for _, module in table_modules(model)))
    sources = _sources(model)
    pushers, writes = _pushers(sources), ranks is None or ranks.rank == 0
    if pushers and all(pusher.is_synchronous for pusher in pushers):
        ranks = None
    with _together(ranks):
        if any(pusher.is_synchronous and pusher.has_failed for pusher in pushers):
            raise PushError("the last step has failed: call step() again before you save")
        for pusher in pushers:
            pusher.flush()
        for source in sources.values():
            source.table.flush()
    with _together(ranks):
        if writes:
            _write(model, folder, state or {}, repository)


def _write(
    model: torch.nn.Module,
    folder: pathlib.Path,
    state: Mapping[str, Any],
    repository: Optional[str],
) -> None:
    sources = _sources(model)
    client = _client(sources)
    earlier = _read(folder) if (folder / MANIFEST).exists() else None
    tables = {
        place: {"name": own.table.name, "steps": own.steps, "padding_row": own.padding_row}
        for place, own in sources.items()
    }
    others = {name: _state_of(own) for name, own in state.items()}
    saved = {"tables": tables, "model": _dense(model), "state": others}
    for name, value in (*others.items(), *saved["model"].items(), ("repository", repository)):
        _check_loadable(name, value)
    folder.mkdir(parents=True, exist_ok=True)
    snapshot, pending = None, folder / f"{MANIFEST}.{os.getpid()}"
    if client is not None:
        names = sorted({source.table.name for source in sources.values()})
        snapshot = client.snapshots(repository or folder / TABLES).create(names).name
    try:
        with open(pending, "wb") as out:
            torch.save({**saved, "snapshot": snapshot, "repository": repository}, out)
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
    if earlier is not None and not earlier["repository"]:
        _delete(client, folder / TABLES, earlier["snapshot"])


def _dense(model: torch.nn.Module) -> dict[str, Any]:
    """The model's state without its tables."""
    state = dense_state_dict(model)
    for name, value in state.items():
        if hasattr(value, "to_local") and value.to_local().shape != value.shape:
            raise InvalidError(
                f"each rank has a part of {name}, and only rank 0 would write: give "
                "mneme.torch.dense_state_dict(model) to torch.distributed.checkpoint, and save "
                "only the modules of tables here"
            )
    return {plain_name(model, name): value for name, value in state.items()}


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


def _delete(client: Optional[Client], place: Any, snapshot: Optional[str]) -> None:
    """Deletes a snapshot that no checkpoint names."""
    try:
        if client is not None and snapshot is not None:
            client.snapshots(place).delete(snapshot)
    except MnemeError as error:
        warnings.warn(f"an unused snapshot was not deleted: {error}", RuntimeWarning, stacklevel=4)


def load(
    model: torch.nn.Module,
    folder: Union[str, os.PathLike[str]],
    state: Optional[Mapping[str, Any]] = None,
    *,
    process_group: Any = None,
) -> dict[str, Any]:
    """Loads what `save` wrote. It replaces all rows and optimizer state of the model's tables.

    The tables are those of the modules at the same places, whatever their names and cluster. Each
    object in `state` gets its `load_state_dict`. Returns all saved state by name. All ranks must
    call it and see the folder. The snapshot is verified before the first row is replaced.
    """
    model, folder = unwrapped(model), pathlib.Path(folder)
    ranks = Ranks.of(process_group, (module._like.device for _, module in table_modules(model)))
    sources = _sources(model)
    # Rank 0 may still be saving, and the others pushing.
    with _together(ranks):
        for source in sources.values():
            if source.gradient is not None:
                source.gradient.clear()
                source.gradient.watch.on_clear()
                source.gradient.pusher.abandon()
            with contextlib.suppress(MnemeError):  # these rows are about to be replaced
                source.table.flush()
    with _together(ranks):
        saved, client = _read(folder), _client(sources)
        _rename(model, saved)
        names = _new_names(folder, saved["tables"], sources)
        _load_process(model, folder, saved, state or {})
    with _together(ranks):
        if client is not None and (ranks is None or ranks.rank == 0):
            snapshots = client.snapshots(saved["repository"] or folder / TABLES)
            snapshots.restore(saved["snapshot"], rename=names, replace=True)
    return dict(saved["state"])


def _rename(model: torch.nn.Module, saved: Any) -> None:
    """Gives the entries of a checkpoint the names that they have in `model`, with its wrappers."""
    own = {plain_name(model, name): name for name in dense_state_dict(model)}
    saved["model"] = {
        own.get(name) or own.get(plain_name(model, name), name): value
        for name, value in saved["model"].items()
    }
    saved["tables"] = {
        _place(model, *place[:-1].rsplit("[", 1)): table for place, table in saved["tables"].items()
    }


def _new_names(folder: pathlib.Path, tables: Any, sources: Mapping[str, Source]) -> dict[str, str]:
    """The name of the model's table for each table of the checkpoint."""
    if set(tables) != set(sources):
        raise InvalidError(f"{folder} has the tables {list(tables)}, the model {list(sources)}")
    pairs = {(tables[place]["name"], source.table.name) for place, source in sources.items()}
    names = dict(pairs)
    if len(set(names.values())) != len(pairs):
        raise InvalidError(f"the modules of {folder} share tables differently: {sorted(pairs)}")
    return names


def _load_process(
    model: torch.nn.Module, folder: pathlib.Path, saved: Any, state: Mapping[str, Any]
) -> None:
    """Loads the state that each process has for itself."""
    if absent := [name for name in state if name not in saved["state"]]:
        raise InvalidError(f"{folder} has no state {absent}: it has {list(saved['state'])}")
    model.load_state_dict(saved["model"])
    for name, own in state.items():
        if hasattr(own, "load_state_dict"):
            own.load_state_dict(saved["state"][name])
    for place, source in _sources(model).items():
        table = saved["tables"][place]
        if len(table["padding_row"]) != source.dim:
            raise InvalidError(
                f"the rows of '{table['name']}' in {folder} do not fit {source.table}"
            )
        source.steps, source.padding_row = table["steps"], table["padding_row"]
    for _, module in table_modules(model):
        module._puller.forget()


@contextlib.contextmanager
def _together(ranks: Optional[Ranks]) -> Iterator[None]:
    """Ends with a barrier, and raises on all ranks if the block has raised on one."""
    try:
        yield
    except Exception as error:
        if ranks is not None:
            ranks.gather(str(error))
        raise
    for rank, line in enumerate(ranks.gather(None) if ranks else ()):
        if line is not None:
            raise MnemeError(f"the checkpoint failed on rank {rank}: {line}")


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


def _sources(model: torch.nn.Module) -> dict[str, Source]:
    """The mutable tables, by their module's name and their position in it."""
    return {
        _place(model, name, at): source
        for name, module in table_modules(model)
        for at, source in enumerate(module.sources)
        if not source.is_sealed
    }


def _place(model: torch.nn.Module, module: str, position: object) -> str:
    return f"{plain_name(model, module)}[{position}]"


def _pushers(sources: Mapping[str, Source]) -> set[Pusher]:
    return {source.gradient.pusher for source in sources.values() if source.gradient is not None}


def _client(sources: Mapping[str, Source]) -> Optional[Client]:
    """A client of the tables' cluster. `None` if there is no table."""
    clients = {source.identity[0]: source.table._client for source in sources.values()}
    if len(clients) > 1:
        raise InvalidError(f"a checkpoint has the tables of one cluster, not of {list(clients)}")
    return next(iter(clients.values()), None)
