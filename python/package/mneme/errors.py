"""The exceptions of the package. A message is one line: what failed, where, and what to do.

Each class is also the built-in one that fits, so that `except TimeoutError` works as expected.
Arguments that are wrong whatever the table is raise plain `TypeError` and `OverflowError`.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Sequence
from typing import Any

from mneme import writes

if typing.TYPE_CHECKING:
    import numpy.typing as npt

    from mneme._mneme import FailedPush, Pushed

_E = typing.TypeVar("_E", bound="MnemeError")


class MnemeError(Exception):
    """Any failure of the service or its client."""

    #: The table that the call was about.
    table: str | None = None
    #: The key that was refused; the first, where there are several.
    key: Any = None
    #: The limit that was reached, or the number of rows that a key is beyond.
    limit: int | None = None
    #: The keys of a push that are known not to be applied: an array of uint64, or of strings. It is
    #: `None` unless this is the error of a push that can be resumed.
    not_applied: npt.NDArray[Any] | None = None
    #: The keys of such a push that may or may not be applied.
    in_doubt: npt.NDArray[Any] | None = None
    #: The errors of the other tables of the same call, or of the other background pushes that the
    #: same `flush` found.
    others: Sequence[MnemeError] = ()

    _push: FailedPush | None = None
    #: The position of its table in a call of several.
    _position: int | None = None

    def _with(self: _E, **attributes: Any) -> _E:
        vars(self).update(attributes)
        return self

    def resume(self, deadline: float | None = None) -> Pushed:
        """Finishes the push that raised this error, so that each key is applied exactly once.

        The nodes are asked first whether they applied the keys `in_doubt`. Then only the keys that
        are known not to be applied are sent again. Calling it twice repeats nothing. `deadline` is
        in seconds. Returns what the whole push did.

        Raises what `push` raises, and such an error can be resumed in turn. Raises `PushError` and
        sends nothing if a node no longer knows the outcome of its part.
        """
        if self._push is None:
            raise MnemeError(
                "there is no push to resume: the failed call was not a push, the push was refused "
                "as a whole, or its client is gone or in another process"
            ) from self
        try:
            return self._push.resume(deadline)
        except MnemeError as error:
            error._push = self._push  # also where every node has refused it
            raise
        finally:
            writes.note()


class ConfigError(MnemeError, ValueError):
    """There is no usable configuration, or its certificates cannot be used."""


class UnsupportedError(MnemeError):
    """This process has no GPU that can look rows up. Pull them on the host instead."""


class InvalidError(MnemeError, ValueError):
    """A shape, mode or option that does not fit the table. Nothing was sent or changed."""


class FileError(MnemeError, OSError):
    """A file cannot be read."""


class SnapshotError(MnemeError):
    """A snapshot was aborted, is damaged, or cannot be written; or its name is taken or unknown."""


class NotFiniteError(InvalidError):
    """A value, or the sum of a key's values, is not finite. Nothing was applied."""

    #: The index of the value in the push, where it is known.
    index: int | None = None


class OutOfRangeError(MnemeError, IndexError):
    """`key` is out of range of a dense table, which has `limit` rows."""


class MissingKeysError(MnemeError, LookupError):
    """Keys without a row, in a pull with `missing="error"`."""

    #: The first ten of them.
    keys: list[Any] = []
    #: How many there are.
    total: int = 0


class NoTableError(MnemeError, LookupError):
    """There is no such table."""


class TableExistsError(MnemeError):
    """The name is taken."""


class TableStateError(MnemeError):
    """The table cannot do this as it is: sealed, loading, or its rows are lost."""


class FencedError(TableStateError):
    """The table was reset or restored after `Table.fenced`. It has nothing of the push."""


class NotPermittedError(MnemeError, PermissionError):
    """This client's certificate has no grant for it."""


class LimitError(MnemeError):
    """A limit of the table or of the cluster's memory was reached: `asked` more, with `used` of
    `limit` in use. Nothing was changed."""

    used: int = 0
    asked: int = 0


class OutOfMemoryError(MnemeError, MemoryError):
    """This process cannot allocate the memory that the call needs. No push was sent."""


class QuotaError(LimitError):
    """A tenant is at one of its quotas. A call waits for a rate until its deadline first."""

    #: The tenant whose quota it is.
    tenant: str = ""
    #: "max_bytes", "max_tables", "rows_per_s" or "bytes_per_s".
    quota: str = ""
    #: The seconds after which a rate allows the call; `None` if waiting does not help.
    retry_after: float | None = None


class UnavailableError(MnemeError, ConnectionError):
    """Nodes or the catalogue cannot be reached."""


class DeadlineError(UnavailableError, TimeoutError):
    """The deadline passed, or a pull was not sent because an overload would have made it late."""

    #: The tables of a call that an overload has refused as a whole.
    _refused: Sequence[Any] = ()

    @functools.cached_property
    def others(self) -> Sequence[MnemeError]:  # type: ignore[override]
        """As in `MnemeError`."""
        names = (getattr(table, "name", table) for table in self._refused[1:])
        return [DeadlineError(*self.args)._with(table=name) for name in names]

    def __reduce__(self) -> tuple[Any, ...]:
        # A handle would take its client's configuration along.
        return type(self), self.args, {"others": self.others, **vars(self), "_refused": ()}


class PushError(MnemeError):
    """A push that was not applied as a whole. `not_applied` and `in_doubt` have the keys, and
    `resume()` finishes it. Pushing the same values again would apply some of them twice."""

    #: What became of each part: dicts of `shard`, `keys`, `fate` ("applied", "refused",
    #: "not sent" or "in doubt") and `why`.
    parts: list[dict[str, Any]] = []
