"""Bundles: the tables of a model as numbered versions, and labels that servers follow."""

from __future__ import annotations

import atexit
import contextlib
import datetime
import json
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, cast

from mneme import _mneme, words
from mneme.calls import Pushes
from mneme.errors import InvalidError, MnemeError, NoTableError, NotPermittedError, QuotaError
from mneme.table import Table

if TYPE_CHECKING:
    from mneme.client import Client

#: How often the client's cached label is polled, in seconds. This sends no request.
FOLLOW_INTERVAL_S = 0.05

#: For how long the end of the interpreter waits for a version that is being loaded, in seconds.
_EXIT_WAIT_S = 10.0

#: When a forked child opens the pinned versions that it has inherited, in seconds. A child that
#: ends or runs another program before that makes no connection.
_PIN_AFTER_FORK_S = 1.0

_is_exiting = threading.Event()
_followers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_pinned: weakref.WeakValueDictionary[int, BundleVersion] = weakref.WeakValueDictionary()

Names = str | Iterable[str]
Seconds = float | datetime.timedelta | None


class BundleVersion(Mapping[str, Table]):
    """The tables of one version, by their short names. `prune` keeps it while they are open."""

    #: The version's number.
    number: int
    #: The text that its publisher has given it.
    note: str
    #: `BUNDLE.NUMBER`: the prefix of the tables that were created for this version.
    prefix: str

    def __init__(self, client: Client, bundle: str, native: _mneme.OpenedVersion) -> None:
        self._client, self._bundle, self._native = client, bundle, native
        #: Keeps the version open in a forked child.
        self._pin: _mneme.BundleReader | None = None
        self.number, self.note = native.number, native.note
        self.prefix = f"{bundle}.{native.number}"
        tenant = "".join(bundle.rpartition("/")[:2])
        tables = native.tables
        self._tables = {short: Table(client, tenant + own, False) for short, own, _ in tables}
        #: A version that was dropped and restored has its old number, and other tables.
        self._ids = frozenset(id for _, _, id in tables)
        for short, table in self._tables.items():
            native.open_as(short, table)
            table._is_of_bundle = True

    def __getitem__(self, name: str) -> Table:
        if name not in self._tables:
            line = f"{self._bundle}@{self.number} has no table {name!r}: it has {', '.join(self)}"
            raise _NoSuchTable(line)
        return self._tables[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._tables)

    def __len__(self) -> int:
        return len(self._tables)

    def __reduce__(self) -> tuple[Any, ...]:
        return Bundle.current, (Bundle(self._client, f"{self._bundle}@{self.number}"),)

    def __repr__(self) -> str:
        return f"<mneme.BundleVersion {self._bundle}@{self.number} of {', '.join(self)}>"


class _NoSuchTable(NoTableError, KeyError):
    __str__ = Exception.__str__


class Bundle:
    """A version that is pinned, or a label that is followed: `Client.bundle` opens one.

    Threads may share it. A forked child and an unpickled copy make connections of their own.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client, self._name = client, name
        self._reader = _mneme.BundleReader(client._link, name)
        self._version: BundleVersion | None = None
        #: The `mneme.torch.Served` that reads it, whose model may be of an earlier version.
        self._served: Callable[[], Any] = lambda: None
        readers = client._bundles.setdefault(name.partition("@")[0], set())
        readers.add(weakref.ref(self, readers.discard))
        # Without it an idle process would keep its old version from `prune`.
        self._follower = Follower(name, self._follow)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._client, self._name)

    def __repr__(self) -> str:
        return f"<mneme.Bundle '{self._name}'>"

    def current(self) -> BundleVersion:
        """The version for one request. It is open and warm, so this does no I/O."""
        version = self._version
        found = self._reader.other_than(None if version is None else version._native)
        if found is not None:
            bundle = self._name.partition("@")[0]
            version = self._version = BundleVersion(self._client, bundle, found)
            self._follower.start()
            if self._follower.is_pinned:
                _pinned[id(version)] = version
        assert version is not None
        return version

    @property
    def fault(self) -> str | None:
        """Why it keeps its version although the label has moved or was removed, or `None`."""
        return self._reader.fault()

    def _follow(self) -> None:
        self.current()
        self._reader.fault()  # this logs a new one

    def _state(self) -> tuple[str, int, bool]:
        """Its label, the number that is served, and whether it has a fault."""
        served = self._served()
        version = self.current() if served is None else served.current().version
        return self._name.partition("@")[2] or "live", version.number, bool((served or self).fault)


class Follower:
    """A thread that polls a method until the method's object is freed or its client closed."""

    def __init__(self, name: str, method: Callable[[], None]) -> None:
        self._method = weakref.WeakMethod(method)
        self._process = 0
        self.is_pinned = name.partition("@")[2].isdecimal()

    def is_started(self) -> bool:
        """Whether this process has called `start`. A forked child has not."""
        return self._process == os.getpid()

    def start(self) -> None:
        """Starts the thread, unless this process has it, or the version is pinned."""
        is_started, self._process = self.is_started(), os.getpid()
        if not (is_started or self.is_pinned):
            _start(self._run, self._process)

    def _run(self, process: int) -> None:
        with contextlib.suppress(MnemeError):  # the client was closed
            while not _is_exiting.wait(FOLLOW_INTERVAL_S) and (method := self._method()):
                if process != os.getpid():
                    return  # under gevent it is a greenlet, which a forked child inherits
                method()
                del method


def _start(run: Callable[..., None], *arguments: int) -> None:
    thread = threading.Thread(target=run, name="mneme-bundle", args=arguments, daemon=True)
    _followers.add(thread)
    thread.start()


def _pin_again() -> None:
    """Keeps inherited versions from `prune`. The parent's handles count only while it has them."""
    if not _is_exiting.wait(_PIN_AFTER_FORK_S):
        for version in [*_pinned.values()]:
            with contextlib.suppress(MnemeError):  # the version's first use reports it
                name = f"{version._bundle}@{version.number}"
                version._pin = _mneme.BundleReader(version._client._link, name)
                version._pin.fault()  # opens it


os.register_at_fork(after_in_child=lambda: _start(_pin_again) if _pinned else None)


@atexit.register
def _end() -> None:
    """A thread that the interpreter stops within torch would abort the process."""
    _is_exiting.set()
    for thread in list(_followers):
        thread.join(_EXIT_WAIT_S)


class OpenBundleVersion:
    """A version that is being written: `Client.begin_bundle` begins one.

    The end of a `with` commits it, and an exception discards it with its tables.
    """

    #: The version's number.
    number: int
    #: `BUNDLE.NUMBER`. Name each of its tables by this, a dot and a short name.
    prefix: str

    def __init__(
        self, link: _mneme.Link, options: dict[str, Any], _pushes: Pushes | None = None
    ) -> None:
        self._native, self._options, self._has_ended = _mneme.BundleLink(link), options, False
        self._is_discarded, self._pushes = False, _pushes or Pushes()
        self.number = self._native.begin(options)
        self.prefix = f"{options['bundle']}.{self.number}"

    def __repr__(self) -> str:
        return f"<mneme.OpenBundleVersion {self._options['bundle']}@{self.number}>"

    def __enter__(self) -> OpenBundleVersion:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._has_ended:
            return
        if kind is None:
            try:
                self._pushes.flush_version(self.prefix)
            except BaseException as failure:
                self.__exit__(type(failure), failure, None)
                raise
            self._native.commit_or_discard(self._options, self.number)
        else:
            with contextlib.suppress(MnemeError):  # `mneme status` shows the open version
                self.discard()
            _suggest_pruning(error, self._options["bundle"])

    def commit(self, *, force: bool = False) -> None:
        """Commits the version, as `Client.commit_bundle` does. If that fails, it stays open."""
        options = {**self._options, "force": force or self._options["force"]}
        self._has_ended = True  # also if it fails, so that the end of a `with` drops nothing
        self._pushes.flush_version(self.prefix)
        self._native.commit(options, self.number, False)

    def discard(self) -> None:
        """Gives the version up, and drops its tables. Its number is free again."""
        if not self._is_discarded:  # by now the number may be that of another attempt
            self._pushes.wait()
            self._native.discard(self._options["bundle"], self.number)
        self._has_ended = self._is_discarded = True


class Bundles:
    """The calls of `Client` that concern bundles. `TENANT/BUNDLE` names one of another tenant."""

    _link: _mneme.Link
    _pushes: Pushes
    #: The bundles that it has opened, each with its present readers.
    _bundles: dict[str, set[weakref.ref[Bundle]]]

    def bundle(self, name: str) -> Bundle:
        """Opens "ranker@live" to follow that label, or "ranker@5000" to pin that version.

        Take `current()` once for each request. When the label moves, the new version is opened and
        warmed in the background. Raises `NoTableError` if there is no such label or version. For a
        bundle that does not exist, only an admin gets that error: other clients get
        `NotPermittedError`, as for one that they may not read.
        """
        bundle = Bundle(cast("Client", self), name)
        try:
            bundle.current()
        except (NoTableError, NotPermittedError) as error:
            short = name.partition("@")[0]
            found = [own["listed_name"] for own in self.bundles() if own["name"] == short]
            if found and short not in found:
                line = f"this client can read no bundle '{short}' in its own tenant"
                error.args = (f"{line}: to open another tenant's, name it '{found[0]}'",)
            raise
        return bundle

    def begin_bundle(
        self,
        name: str,
        *,
        note: str = "",
        reuse: Names = (),
        label: str | None = None,
        number: int | None = None,
        writers: Names = (),
        replace_open: bool = False,
        replace_open_after: Seconds = None,
        without: Names = (),
        force: bool = False,
    ) -> OpenBundleVersion:
        """Opens a new version, whose tables any call may then create under its `prefix`.

        The bundle is created if it does not exist. Readers get `note` with the version. `number`
        must exceed all earlier ones, and is by default the time in seconds. `writers` are further
        clients that may create its tables. A bundle has one open version: `replace_open` discards
        it, and `replace_open_after` does so only if it is that many seconds old, so that its
        publisher is dead. `reuse`, `without`, `label` and `force` are those of `commit_bundle`.

        Raises `InvalidError`, `NotPermittedError`, `LimitError`.
        """
        options = _options(name, reuse, without, label, force)
        options |= _begin_options(note, number, writers, replace_open, replace_open_after)
        return OpenBundleVersion(self._link, options, self._pushes)

    def commit_bundle(
        self,
        name: str,
        number: int,
        *,
        reuse: Names = (),
        label: str | None = None,
        without: Names = (),
        force: bool = False,
        adopt: bool = False,
    ) -> None:
        """Fixes and protects the tables of an open version, and then points `label` to it.

        `reuse` names tables that it shares with `live`, or as "TABLE@NUMBER" with another version.
        It raises `InvalidError` if the version lacks a table of `live` that `without` does not
        name, has under half the rows of one, or has a NaN or an infinity. `force` logs these as
        warnings instead. `adopt` makes a version of the tables with its prefix, after its record
        was lost with the catalogue.
        """
        options = _options(name, reuse, without, label, force)
        self._pushes.flush_version(f"{name}.{words.number(number)}")
        _mneme.BundleLink(self._link).commit(options, words.number(number), adopt)

    def publish_bundle(
        self,
        name: str,
        place: str | os.PathLike[str],
        snapshot: str = "latest",
        *,
        note: str = "",
        reuse: Names = (),
        label: str | None = None,
        number: int | None = None,
        replace_open: bool = False,
        replace_open_after: Seconds = None,
        without: Names = (),
        force: bool = False,
        mutable: bool = False,
        **options: Any,
    ) -> int:
        """Makes a version from the tables of a snapshot, and returns its number.

        The tables are sealed, unless they are `mutable` for a trainer. `options` are `tables`,
        `rename`, `cast`, `quantize`, `shards`, `replicas`, `nodes`, `tier`, `erased_keys`,
        `hash_ids` and `allow_erased` of `Snapshots.restore`, and the others are those of
        `begin_bundle`. If it fails, the version is discarded.
        """
        known = {"tables", "rename", "cast", "quantize", "shards", "replicas", "nodes", "tier"}
        known |= {"erased_keys", "hash_ids", "allow_erased"}
        if unknown := options.keys() - known:
            raise TypeError(f"publish_bundle() got an unexpected keyword argument '{min(unknown)}'")
        snapshots = cast("Client", self).snapshots(place)
        begin = _begin_options(note, number, (), replace_open, replace_open_after)
        snapshots._into = _options(name, reuse, without, label, force) | begin
        try:
            return int(snapshots.restore(snapshot, seal=not mutable, **options)["number"])
        except QuotaError as error:
            _suggest_pruning(error, name)
            raise

    def label_bundle(self, name: str, label: str, number: int | None) -> int | None:
        """Points a label to a version, or with `None` removes it. Returns its former version.

        When "live" moves, "previous" gets its old version. Raises `TableStateError` if a shard of
        the version has no good copy.
        """
        return _mneme.BundleLink(self._link).label(name, label, words.number(number))

    def rollback_bundle(self, name: str, from_version: int | None = None) -> int:
        """Moves "live" back to the version of "previous". Returns the version that is live now.

        With `from_version` it changes nothing once "live" has left that version.
        """
        return _mneme.BundleLink(self._link).rollback(name, words.number(from_version))

    def prune_bundle(
        self,
        name: str,
        *,
        idle: Seconds = None,
        keep: int = 0,
        with_mutable: Iterable[int] = (),
        dry_run: bool = False,
    ) -> dict[str, Any]:
        """Drops the versions that are older than "live", have no label and are not in use.

        A version must have had no pull, push or open handle for `idle` seconds: 600 by default, and
        at least 5. One with mutable tables goes only if `with_mutable` names it. The newest
        `keep` versions stay. Returns what `mneme bundle prune --json` prints.
        """
        if keep < 0:
            raise InvalidError(f"keep is {keep}: give a number of versions")
        self._pushes.wait()
        link = _mneme.BundleLink(self._link)
        report = link.prune(name, _seconds(idle), keep, [*with_mutable], dry_run)
        return dict(json.loads(report))

    def drop_bundle(self, name: str, number: int | Literal["all"]) -> None:
        """Drops a version that has no label, even if it is read, or discards an open one.

        Tables that other versions reuse stay. "all" drops a bundle without labels whole.
        """
        if number != "all" and not isinstance(words.number(number), int):
            raise TypeError(f'number is {number!r:.60}: give a version number, or "all"')
        self._pushes.wait()
        _mneme.BundleLink(self._link).remove(name, None if number == "all" else int(number))

    def describe_bundle(self, name: str) -> dict[str, Any]:
        """Labels, versions and the last use of each table: as `mneme bundle describe --json`."""
        return dict(json.loads(_mneme.BundleLink(self._link).describe(name)))

    def bundles(self) -> Sequence[dict[str, Any]]:
        """The bundles that this client may read: as `mneme bundle list --json`."""
        return [*json.loads(_mneme.BundleLink(self._link).list())]

    def grant_bundle(
        self, name: str, principal: str, level: Literal["read", "write", "admin"] | None
    ) -> Sequence[str]:
        """`grant` for a bundle and the tables of all its versions. "write" allows publishing."""
        return _mneme.BundleLink(self._link).grant(name, principal, level)


def _seconds(time: Seconds) -> float | None:
    return time.total_seconds() if isinstance(time, datetime.timedelta) else time


def _text(what: str, text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"{what} is {text!r:.60}: give a string")
    return text


def _suggest_pruning(error: BaseException | None, bundle: str) -> None:
    if isinstance(error, QuotaError) and error.quota.startswith("max_"):
        error.args = (f"{error}; old versions count too: call prune_bundle('{bundle}')",)


def _options(
    name: str, reuse: Names, without: Names, label: str | None, force: bool
) -> dict[str, Any]:
    """The options of a commit, with the defaults of a begin."""
    return _begin_options("", None, (), False, None) | {
        "bundle": _text("name", name),
        "label": None if label is None else _text("label", label),
        "reuse": listed(reuse),
        "without": listed(without),
        "force": bool(force),
    }


def _begin_options(
    note: str, number: int | None, writers: Names, replace_open: bool, after: Seconds
) -> dict[str, Any]:
    after_s = _seconds(after)
    if after_s is not None and not 0 <= after_s < 2**40:
        raise InvalidError(f"replace_open_after is {after}: give 0 or more seconds")
    return {
        "note": _text("note", note),
        "number": words.number(number),
        "writers": listed(writers),
        "replace_open": bool(replace_open),
        "replace_open_after_ms": None if after_s is None else int(after_s * 1000),
    }


def listed(names: Names) -> list[str]:
    """One name, or several."""
    return [names] if isinstance(names, str) else [*names]
