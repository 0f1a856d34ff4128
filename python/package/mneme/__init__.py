"""mneme: a memory service for rows. Many jobs on many hosts share one copy of a large table.

    import mneme

    with mneme.connect() as client:
        items = client.table("items")
        rows = items.pull([7, 42, 7])  # a numpy array, one row a key, in the order of the keys

`mneme.dev()` starts a cluster of its own for a test or a notebook. Everything is typed; `help` on a
class tells shapes and errors. Rows of Engram tables by the tokens of a text: `mneme.engram`.
Lookups on a CUDA stream: `mneme.gpu`.
"""

from mneme import engram, gpu
from mneme._mneme import Pushed, Registration, string_key
from mneme._mneme import __version__ as __version__
from mneme.arrays import string_keys
from mneme.arrow import Partition
from mneme.bundles import Bundle, BundleVersion, OpenBundleVersion
from mneme.caches import Cache
from mneme.calls import Call
from mneme.client import Client, connect
from mneme.cluster import Cluster
from mneme.device import DevicePull
from mneme.embedded import Embedded, dev
from mneme.errors import (
    ConfigError,
    DeadlineError,
    FencedError,
    FileError,
    InvalidError,
    LimitError,
    MissingKeysError,
    MnemeError,
    NoTableError,
    NotFiniteError,
    NotPermittedError,
    OutOfMemoryError,
    OutOfRangeError,
    PushError,
    QuotaError,
    SnapshotError,
    TableExistsError,
    TableStateError,
    UnavailableError,
    UnsupportedError,
)
from mneme.files import Exported, Imported
from mneme.snapshots import Created, PendingSnapshot, Repositories, Snapshots
from mneme.status import Status
from mneme.table import Table
from mneme.tenants import Tenants
from mneme.versions import Receipt, VersionJob
from mneme.views import View

__all__ = [
    "Bundle",
    "BundleVersion",
    "Cache",
    "Call",
    "Client",
    "Cluster",
    "ConfigError",
    "Created",
    "DeadlineError",
    "DevicePull",
    "Embedded",
    "Exported",
    "FencedError",
    "FileError",
    "Imported",
    "InvalidError",
    "LimitError",
    "MissingKeysError",
    "MnemeError",
    "NoTableError",
    "NotFiniteError",
    "NotPermittedError",
    "OpenBundleVersion",
    "OutOfMemoryError",
    "OutOfRangeError",
    "Partition",
    "PendingSnapshot",
    "PushError",
    "Pushed",
    "QuotaError",
    "Receipt",
    "Registration",
    "Repositories",
    "SnapshotError",
    "Snapshots",
    "Status",
    "Table",
    "TableExistsError",
    "TableStateError",
    "Tenants",
    "UnavailableError",
    "UnsupportedError",
    "VersionJob",
    "View",
    "connect",
    "dev",
    "engram",
    "gpu",
    "string_key",
    "string_keys",
]


def __dir__() -> list[str]:
    return sorted([*__all__, "__doc__", "__version__", "errors"])
