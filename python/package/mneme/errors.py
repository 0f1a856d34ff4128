"""What calls end with. One line each: what, where, what to do.

Each class is also the built-in one that fits, so that `except TimeoutError` works as expected.
Arguments that are wrong whatever the table is raise plain `TypeError` and `OverflowError`.
"""

from __future__ import annotations

from typing import Any, Optional


class MnemeError(Exception):
    """Any failure of the service or its client."""

    #: The table that the call was about.
    table: Optional[str] = None
    #: The key that was refused; the first, where there are several.
    key: Any = None
    #: The limit that was reached, or the number of rows that a key is beyond.
    limit: Optional[int] = None


class ConfigError(MnemeError, ValueError):
    """There is no usable configuration, or its certificates cannot be used."""


class InvalidError(MnemeError, ValueError):
    """A shape, mode or option that does not fit the table. Nothing was sent or changed."""


class FileError(MnemeError, OSError):
    """A file cannot be read."""


class NotFiniteError(InvalidError):
    """A value, or the sum of a key's values, is not finite. Nothing was applied."""

    #: The index of the value in the push, where it is known.
    index: Optional[int] = None


class OutOfRangeError(MnemeError, IndexError):
    """`key` is no row of a dense table, which has `limit` of them."""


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


class NotPermittedError(MnemeError, PermissionError):
    """This client's certificate has no grant for it."""


class LimitError(MnemeError):
    """A limit of the table or of the cluster's memory was reached: `asked` more, with `used` of
    `limit` in use. Nothing was changed."""

    used: int = 0
    asked: int = 0


class UnavailableError(MnemeError, ConnectionError):
    """Nodes or the catalogue cannot be reached."""


class DeadlineError(UnavailableError, TimeoutError):
    """The deadline passed."""


class PushError(MnemeError):
    """A push that was not applied as a whole. Nothing of it will be applied later."""

    #: What became of each part: dicts of `shard`, `keys`, `fate` ("applied", "refused",
    #: "not sent" or "in doubt") and `why`.
    parts: list[dict[str, Any]] = []
