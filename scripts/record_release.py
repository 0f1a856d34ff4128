"""Records what a release writes and answers, for tests/suites/released: later ones must read it.

usage: python3 scripts/record_release.py MNEME FOLDER

MNEME is the released binary. It makes a small cluster of three catalogue members and two nodes with
every kind of table, is killed with signal 9, and starts again over the same files. So do a
cluster of one node whose rows lie on a device, one of three nodes with replicas and tenants, and
one with quantized tables, tables on disk and backups. FOLDER then holds

  cluster.tar.gz  the files of all as they were after the kill, without certificates
  answers.json    what the commands in READ and then CHANGE answered after it had started again
  on_device.json  what the commands in READ_ON_DEVICE answered
  shared.json     what the commands in READ_SHARED and then CHANGE_SHARED answered
  on_disk.json    what the commands in USE_ON_DISK answered
  restored.json   what the commands in RESTORE answered in a new cluster
  rebuilt.json    the same for REBUILD
  catch_up.tar.gz two nodes that were killed while node-1 caught up with node-2
  catch_up.json   what the commands in USE_BOTH_NODES answered over these files
  returned.json   the same for USE_RETURNED_NODE, after the loss of node-2
  parts.tar.gz    a snapshot whose manifest is in parts
  parts.json      what the commands in RESTORE_PARTS answered in a new cluster
  shipping.tar.gz a node with bundles, merged and erased versions, and rows with `step=catch_up`
  shipped.tar.gz  its snapshots, backups and exports
  shipping.json   what the commands in USE_SHIPPING answered over these files
  shipped.json    what the commands in RESTORE_SHIPPED answered in a new cluster
  labels.json     the same for REBUILD_SHIPPED
  erasures.tar.gz a node with an incomplete table and records of erasures
  erased.tar.gz   its files, and snapshots from before the erasures
  erasures.json   what the commands in USE_ERASURES answered over these files
  names.json      all options, metrics with their labels, and HTTP routes
  values.yaml     the values of this checkout's Helm chart
"""

import contextlib
import json
import math
import pathlib
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from typing import NamedTuple

# Every choice of a table's description is in one of them.
TABLES = """
hashed --kind hashed --dtype f32 --dim 2
sgd --kind hashed --dtype f16 --dim 2 --optimizer sgd --opt momentum=0.5 --rounding stochastic
adagrad --kind hashed --dtype bf16 --dim 2 --optimizer adagrad --master f32 --init uniform:-1:1
rowwise --kind dense --rows 9 --dtype f32 --dim 2 --optimizer rowwise_adagrad --opt decay=decoupled
adam --kind hashed --dtype f8e4m3 --dim 2 --optimizer adam --opt step=caller --init constant:0.5
adamw --kind hashed --dtype f8e5m2 --dim 2 --optimizer adamw --opt eps_form=torch_sparse
ftrl --kind dense --rows 9 --dtype f32 --dim 2 --optimizer ftrl --init normal:0:0.1 --seed 7
bytes --kind hashed --dtype i8 --dim 2 --default 3 --padding-key 0
planes --kind hashed --plane codes:u8:4 --plane scale:f32:1 --max-rows 100 --max-bytes 1MiB
trained --kind hashed --dtype f32 --dim 2 --optimizer adagrad --opt lr=0.5
named --kind hashed --dtype f32 --dim 2 --key-type string --optimizer adagrad --init normal:0:1
volatile --kind hashed --dtype f32 --dim 2 --durability memory --tier dram
""".strip().splitlines()

ROUTES = ["/healthz", "/livez", "/readyz", "/readyz/copies", "/metrics"]

ENGRAM = "--vocab 50 --pad 0 --heads 2 --sizes 20 --layers 1"

MAKE = [
    *[f"table create {table} --shards 2" for table in TABLES],
    "push hashed --mode assign --keys 1,2 --values [[1,2],[3,4]]",
    "push trained --mode gradient --keys 1,2,3 --values [[1,2],[3,4],[5,6]]",
    "table seal trained",
    # A version to go back to, one that is published, one that waits.
    "import words words-1.npy --create --seal",
    "import words words-2.npy --seal",
    "import words words-3.npy --seal --no-publish",
    "import keyed rows.npy --keys keys.npy --create --seal",
    f"engram create ngrams {ENGRAM} --dtype f32 --dim 2 --shards 2",
    f"engram import grams grams.npy {ENGRAM}",
    "grant words ann read",
    "grant words bob write",
    "grant keyed ann admin",
    "cert revoke cleo",
    # A change to `disk` writes a checkpoint. The pushes after it are in the log alone.
    "table set named --durability memory",
    "push named --mode gradient --keys ann,bob,cleo --values [[1,2],[3,4],[5,6]]",
    "table set named --durability disk",
    "push named --mode gradient --keys ann,dan --values [[7,8],[9,10]]",
    "push named --mode delete --keys bob",
    "push rowwise --mode gradient --keys 0,8 --values [[1,2],[3,4]]",
    "push volatile --mode assign --keys 1 --values [[1,2]]",
]

MAKE_ON_DEVICE = [
    "import words words-1.npy --create --seal",
    "table create trained --kind hashed --dtype f32 --dim 2 --optimizer adagrad --shards 1",
    "push trained --mode gradient --keys 1,2 --values [[1,2],[3,4]]",
]

READ_ON_DEVICE = [
    "table describe words",
    "pull words --keys 0,1,2,3,4,5,6,7,8 --bits",
    "pull trained --keys 1,2,3 --state --bits",
]

HASHED = "--kind hashed --dtype f32 --dim 2 --shards 2"

MAKE_SHARED = [
    "cluster set --repair-after 1h --copy-bandwidth 64MiB",
    "tenant create red --max-bytes 64MiB --max-tables 9 --weight 3 --admin ann",
    "tenant create blue --rows-per-s 100000 --bytes-per-s 100MiB",
    "repository add backups {folder}/repository",
    "repository grant backups ann write",
    f"table create red/items {HASHED} --optimizer adagrad --replicas 2",
    "grant red/items tenant:blue read",
    # A chain of two snapshots, and the delta between them. The last push is in neither.
    "push red/items --mode gradient --keys 1,2,3 --values [[1,2],[3,4],[5,6]]",
    "snapshot create red/items --to ./snapshots --name first",
    "snapshot restore ./snapshots@first --as default/serving --seal",
    "push red/items --mode gradient --keys 2,4 --values [[7,8],[9,10]]",
    "push red/items --mode delete --keys 3",
    "snapshot create red/items --to ./snapshots --name second --since first",
    "export red/items delta.safetensors --since ./snapshots@first --until ./snapshots@second",
    "push red/items --mode gradient --keys 5 --values [[11,12]]",
    "table set red/items --protect",
    "import words words-1.npy --create --seal --replicas 2 --shards 2",
    # A version that has replaced a mutable table, which stays on disk.
    f"table create replaced {HASHED} --optimizer sgd --replicas 3 --min-replicas 2",
    "push replaced --mode gradient --keys 1,2 --values [[1,2],[3,4]]",
    "import replaced rows.npy --keys keys.npy --seal",
    # Ages and counts, in a checkpoint and in the log.
    f"table create clicks {HASHED} --optimizer sgd --durability memory --admit-after 2"
    " --ttl 3650d --max-rows 1000 --evict lfu",
    "push clicks --mode gradient --keys 7,8,9 --values [[1,1],[1,1],[1,1]]",
    "push clicks --mode gradient --keys 7,8 --values [[1,2],[3,4]]",
    "table set clicks --durability disk",
    "push clicks --mode gradient --keys 7 --values [[5,6]]",
    "cache create kv --bytes 4MiB --shards 1 --layout layout.json",
    "cache put kv block keys.npy",
]

READ_SHARED = [
    "cluster wait",
    "cluster show",
    "tenant list",
    "tenant describe red",
    "repository list",
    "table list",
    *[f"table describe {name}" for name in ("red/items", "words", "replaced", "clicks")],
    "table verify red/items",
    "table verify words",
    "pull red/items --keys 1,2,3,4,5 --state --bits",
    "pull words --keys 0,8 --bits",
    "pull clicks --keys 7,8,9 --bits",
    "export clicks frequent.safetensors --min-count 3",
    "cache list",
    "cache describe kv",
    "snapshot list ./snapshots",
    "snapshot verify ./snapshots@second",
    "node stoppable node-1",
]

CHANGE_SHARED = [
    "table drop red/items",
    "import serving delta.safetensors --delta",
    "pull serving --keys 1,2,3,4,5 --bits",
    "snapshot restore ./snapshots@second --as default/restored",
    "pull restored --keys 1,2,3,4,5 --state --bits",
    "table rollback replaced",
    "pull replaced --keys 1,2,7 --bits",
    "cache get kv block block.bin",
    "cache put kv block keys.npy",
    "cache get kv block block.bin",
    "snapshot delete ./snapshots@first",
    "snapshot verify ./snapshots@second",
]

MAKE_ON_DISK = [
    "tenant create red --max-tables 9 --admin red/ann",
    "repository add archive {folder}/repository --read-only",
    "cert revoke red/cleo",
    "import red/words words-1.npy --create --seal --tier disk --replicas 2 --shards 2",
    "import red/words words-2.npy --seal",
    "grant red/words red/bob read",
    "import keyed rows.npy --keys keys.npy --create --seal --tier disk --shards 2",
    "import int8 words-1.npy --create --seal --quantize int8 --shards 2",
    "table set int8 --previous-on-disk true",
    "import int8 words-2.npy --seal --quantize int8",
    "import int4 words-3.npy --create --seal --quantize int4 --tier disk --shards 2",
    "table create padded --kind hashed --dtype u8 --dim 8 --shards 1",
    "table set padded --opt padded=true",
    "engram create texts --model qwen4-exp --vocab 9 --heads 1 --sizes 9,9 --layers 1 --pad 2"
    " --dtype f32 --dim 1 --shards 1",
    "table reset texts",
    "catalogue backup catalogue.backup",
    "snapshot create --all --to ./backups --name nightly",
]

READ_SETTINGS = ["tenant list", "repository list", "cert revoked"]

READ_ON_DISK = [
    *[f"pull {name} --keys 0,1,2,3,4,5,6,7,8" for name in ("red/words", "int8", "int4")],
    "pull keyed --keys 7,18446744073709551615,8 --bits",
]

USE_ON_DISK = [
    "cluster wait",
    "cluster show",
    *READ_SETTINGS,
    *READ_ON_DISK,
    *[
        f"table describe {name}"
        for name in ["red/words", "keyed", "int8", "int4", "padded", "texts"]
    ],
    "table scrub red/words",
    "table rollback red/words",
    "table rollback int8",
    *READ_ON_DISK,
]

RESTORE = [
    "snapshot list ./backups",
    "snapshot verify ./backups@nightly",
    "snapshot restore ./backups --all",
    *READ_SETTINGS,
    *READ_ON_DISK,
]

REBUILD = ["catalogue rebuild --from catalogue.backup", *READ_SETTINGS]

MAKE_CATCH_UP = [
    "cluster set --repair-after 1h --copy-bandwidth 64KiB",
    "table create finished --kind hashed --dtype f32 --dim 2 --shards 1 --replicas 2"
    " --optimizer adagrad",
    "push finished --mode gradient --keys 1,2,3 --values [[1,2],[3,4],[5,6]]",
    "table create interrupted --kind dense --rows 16384 --dtype f32 --dim 16 --shards 1"
    " --replicas 2 --init constant:1",
    # `--nodes` is a required tagged field. The first push is logged without optimizer state.
    f"table create placed {HASHED} --replicas 2 --nodes 1",
    "push placed --mode assign --keys 1,2 --values [[1,2],[3,4]]",
    "table set placed --optimizer adagrad",
    "push placed --mode gradient --keys 2 --values [[5,6]]",
]

# While node-1 is stopped. It takes 18 s to copy the imported rows.
MISSED = [
    "push finished --mode gradient --keys 2,4 --values [[7,8],[9,10]]",
    "push finished --mode delete --keys 3",
    "import interrupted twos.npy",
]

READ_CATCH_UP = [
    "pull finished --keys 1,2,3,4 --state --bits",
    "pull placed --keys 1,2 --state --bits",
    "pull interrupted --keys 0,16383",
]

USE_BOTH_NODES = [
    "table describe placed",
    *[f"table verify {name}" for name in ("finished", "interrupted", "placed")],
    *READ_CATCH_UP,
]

# A node that has just started waits 15 s for its backups.
USE_RETURNED_NODE = [
    "table recover interrupted --accept-loss",
    *[f"{pull} --deadline 45s" for pull in READ_CATCH_UP],
]

# A manifest has parts from 8 MiB on. Long Engram metadata reach that with few shards, and they
# compress well. Tables are listed by name, so `first` and `last` are in different parts.
MAKE_PARTS = [
    "import first words-1.npy --create --seal --shards 1",
    "import last words-2.npy --create --seal --shards 1",
    *[
        f"engram create grams-{n} --metadata long.json --dtype u8 --dim 1 --shards 1"
        for n in range(22)
    ],
    *[f"table reset grams-{n}" for n in range(22)],
    "snapshot create --all --to ../parts --name large",
]

RESTORE_PARTS = [
    "snapshot restore ./@large --table first --table last",
    "pull first --keys 0,8 --bits",
    "pull last --keys 0,8 --bits",
]

CATCHING_UP = {"momentum": "sgd --opt momentum=0.5", "adam": "adam", "adamw": "adamw"}

# The renewal of the log moves these rows into checkpoints.
MAKE_BEFORE_RENEWAL = [
    *[
        f"table create {name} {HASHED} --optimizer {rule} --opt step=catch_up --opt lr=0.25"
        for name, rule in CATCHING_UP.items()
    ],
    *[
        f"push {name} --mode gradient --keys 1,2 --values [[1,2],[3,4]] --step 1"
        for name in CATCHING_UP
    ],
]

MAKE_SHIPPING = [
    "cluster set --even-primaries false",
    # A full snapshot and an incremental one. Key 1 misses all steps after the first.
    "snapshot create momentum adam adamw --to ./steps --name first",
    *[f"push {name} --mode gradient --keys 2 --values [[5,6]] --step 3" for name in CATCHING_UP],
    "snapshot create momentum adam adamw --to ./steps --name second --since first",
    # Version 1 is dropped, 3 reuses a table of 2, and 4 is mutable.
    "bundle publish ranker --from ./steps@first --table adam --number 1",
    "bundle drop ranker@1",
    "bundle publish ranker --from ./steps@first --table adam --table momentum --number 2"
    " --note early --label live",
    "bundle publish ranker --from ./steps@second --table adam --reuse momentum --number 3"
    " --cast f16 --note late --label live",
    "bundle publish ranker --from ./steps@second --mutable --number 4 --label canary",
    "bundle grant ranker ann read",
    # Named columns and signed keys. One merge is published, and another one is staged.
    "import prices prices.csv --create --seal --shards 2",
    "table set prices --protect=drop",
    "import prices changes.csv --seal --merge --delete-keys gone.txt",
    "import prices later.csv --seal --merge --no-publish",
    "export prices prices.safetensors",
    "export prices prices.parquet",
    # Both versions of `erased` have the key, and so do the bundle's tables.
    "import erased prices.csv --create --seal --shards 2",
    "import erased changes.csv --seal --merge",
    "table erase erased ranker:momentum --keys 2",
    # An open version would fail the erasure, so it comes afterwards.
    "bundle begin ranker --number 5 --note open --writer bob",
    "import ranker.5.adam prices.csv --create --seal --shards 1",
    # Its rows keep the values that the first learning rate gave them.
    "table create filled --kind dense --rows 4 --dtype f32 --dim 2 --shards 1 --optimizer ftrl"
    " --init normal:0:1",
    "table set filled --opt lr=0.5",
    "cache create cold --bytes 4MiB --disk-bytes 8MiB --shards 1",
    "catalogue backup catalogue.backup",
    "snapshot create --all --to ./backups --name nightly",
]

READ_SHIPPED = [
    "cluster show",
    "bundle list",
    *[f"pull ranker.{name} --keys 1,2 --bits" for name in ("2.adam", "2.momentum", "3.adam")],
    *[f"pull {name} --keys 1,2 --state --bits" for name in ("ranker.4.adam", *CATCHING_UP)],
    *[f"pull {name} --keys=-4,1,2,3,5" for name in ("prices", "erased")],
    "pull filled --keys 0,3 --state --bits",
    *[f"table describe {name}" for name in ("prices", "erased")],
    # Each row makes up for the steps that it has missed.
    *[
        f"push {name} --mode gradient --keys 1,2 --values [[1,1],[1,1]] --step 6"
        for name in CATCHING_UP
    ],
    *[f"pull {name} --keys 1,2 --state --bits" for name in CATCHING_UP],
    "bundle rollback ranker",
]

# These must be refused.
KEPT_SHIPPING = [
    "table drop prices",
    "table drop ranker.2.momentum",
    "table rollback erased",
    "bundle begin ranker --number 1 --replace-open",
]

USE_SHIPPING = [
    "bundle describe ranker",
    *[f"table describe {name}" for name in CATCHING_UP],
    *READ_SHIPPED,
    *KEPT_SHIPPING,
    "cache describe cold",
    "bundle commit ranker@5 --force",
    "pull ranker.5.adam --keys 1",
    "table publish prices",
    "pull prices --keys=-4,1,2,3,5",
    "table rollback prices",
    "pull prices --keys=-4,1,2,3,5",
]

RESTORE_SHIPPED = [
    "snapshot restore ./backups --all",
    *READ_SHIPPED,
    "snapshot list ./steps",
    "snapshot restore ./steps@second --table momentum --as default/resumed",
    "pull resumed --keys 1,2 --state --bits",
    *[f"import {kind} prices.{kind} --create --seal" for kind in ("safetensors", "parquet")],
    *[f"table describe {kind}" for kind in ("safetensors", "parquet")],
]

REBUILD_SHIPPED = ["catalogue rebuild --from catalogue.backup", "cluster show", "bundle list"]

# The snapshots are older than the erasures. The catalogue remembers that of a dropped table too.
MAKE_ERASURES = [
    *[f"import {name} prices.csv --create --shards 2" for name in ("users", "dropped")],
    *[f"snapshot create {name} --to ./older --name {name}" for name in ("users", "dropped")],
    "table publish served --from users",
    "table erase users served dropped --keys 2",
    "table drop dropped",
    # The quota slows an import down, so that it can be killed with only a part of its rows.
    "tenant create slow --rows-per-s 1000 --admin slow/ann",
    "cert issue ann --tenant slow --authority ../erasures/certs/authority --out ../ann",
    "table create slow/part --kind hashed --dtype f32 --dim 16 --shards 2",
]

KILLED_IMPORT = "import slow/part twos.npy --replace --no-keys --config ../ann.toml"

# These must be refused.
KEPT_ERASURES = [
    "pull slow/part --keys 0",
    "snapshot restore ./older@users --replace --refuse-erased",
    "snapshot restore ./older@dropped --refuse-erased",
]

USE_ERASURES = [
    *KEPT_ERASURES,
    *[f"pull {name} --keys=-4,1,2" for name in ("users", "served")],
    *[f"table describe {name}" for name in ("users", "served")],
    # It names `served` as a copy of the table.
    "table erase users --keys 2",
    "tenant set slow --rows-per-s none",
    "import slow/part twos.npy --replace --no-keys",
    "pull slow/part --keys 0,65535",
]

SHIPPED_FILES = {
    "prices.csv": "id,x,y\n-4,4,4\n1,1,1\n2,2,2\n",
    "changes.csv": "id,x,y\n2,5,5\n3,3,3\n",
    "later.csv": "id,x,y\n5,6,7\n",
    "gone.txt": "1\n",
}

# The kinds of records in a write-ahead log.
ENTRY, BEGIN, CHANGE_ROWS, END = range(4)
# The journal of the record that begins a renewed log.
NO_JOURNAL = 0

ONE_POOL = ["--memory", "dram:256MiB"]
WAIT_S = 120

READ = [
    "status",
    "node list",
    "meta list",
    "table list",
    *[f"table describe {table.split()[0]}" for table in TABLES],
    "table describe words",
    "table describe keyed",
    "table describe ngrams",
    "table describe grams",
    "pull hashed --keys 1",
    "pull trained --keys 1,2,3,4 --bits",
    "pull words --keys 0,1,2,3,4,5,6,7,8 --bits",
    "pull keyed --keys 7,18446744073709551615,8 --bits --missing error",
    "pull keyed --keys 7,18446744073709551615,8",
    "pull named --keys ann,bob,cleo,dan --state --bits",
    "pull named --keys eve --missing init --bits",
    "pull rowwise --keys 0,1,8 --state --bits",
    "pull volatile --keys 1",
    "cert revoked",
    "table scan named",
    "table scan keyed",
    "engram lookup grams --tokens 1,2,3",
    "where words 5",
    "export words exported.npz",
    "bench pull words --seconds 1 --batch 4",
]

CHANGE = [
    "table publish words",
    "pull words --keys 0,8 --bits",
    "table rollback words",
    "pull words --keys 0,8 --bits",
    *[f"table reset {table.split()[0]}" for table in TABLES if table.split()[0] != "trained"],
    "push adagrad --mode gradient --keys 1,2,1 --values [[1,2],[3,4],[5,6]]",
    "pull adagrad --keys 1,2,3 --state --bits",
    "push adam --mode gradient --keys 1 --values [[1,2]] --step 1",
    "push adam --mode gradient --keys 1 --values [[1,2]]",
    "pull adam --keys 1 --state",
    "push ftrl --mode add --keys 8 --values [[1,2]]",
    "pull ftrl --keys 0,8 --state",
    "pull rowwise --keys 0,8,9",
    "push planes --mode assign --keys 5 --values [[1,2,3,4,0.5]]",
    "pull planes --keys 5,6 --missing init",
    "push bytes --mode assign --keys 0,1 --values [[1,2],[3,4]]",
    "pull bytes --keys 0,1,2",
    "push bytes --mode delete --keys 1",
    "table set sgd --opt lr=0.25 --max-rows 1000000",
    "table describe sgd",
    "bench push sgd --seconds 1 --batch 4",
    "table seal adagrad",
    "table drop hashed",
    "table describe hashed",
    "table create again --kind hashed --dtype f32 --dim 2 --rows 1000 --dry-run",
    "table create again --kind hashed --dtype f32 --dim 2",
    "engram import ngrams grams.npy",
    "grant words ann none",
    "table describe words",
    "catalogue rebuild --dry-run",
    "cert init ca",
    "cert issue cleo --authority ca --out cleo",
    "demo --table demo.safetensors --tensor rows",
    "meta remove 3",
]


def npy(path: pathlib.Path, code: str, shape: tuple, values: list) -> None:
    """Writes an array as NumPy would."""
    head = f"{{'descr': '<{code}', 'fortran_order': False, 'shape': {shape}, }}"
    head = head.ljust(117) + "\n"
    body = struct.pack(f"<{len(values)}{ {'f4': 'f', 'u8': 'Q'}[code] }", *values)
    path.write_bytes(b"\x93NUMPY\x01\x00" + struct.pack("<H", len(head)) + head.encode() + body)


def write_files(folder: pathlib.Path) -> None:
    folder.mkdir()
    for version in (1, 2, 3):
        npy(folder / f"words-{version}.npy", "f4", (9, 2), [version + i / 8 for i in range(18)])
    npy(folder / "keys.npy", "u8", (3,), [7, 9, 2**64 - 1])
    npy(folder / "rows.npy", "f4", (3, 2), [0.5, -0.0, math.inf, math.nan, 1e-40, 3])
    rows = {"dtype": "F32", "shape": [1000, 4], "data_offsets": [0, 16000]}
    head = json.dumps({"rows": rows}).encode()
    body = struct.pack("<4000f", *[i / 8 for i in range(4000)])
    (folder / "demo.safetensors").write_bytes(struct.pack("<Q", len(head)) + head + body)
    (folder / "layout.json").write_text('{"model": "tiny", "tokens_per_block": 16}')
    rows = 23 + 29  # the primes from 20 on
    npy(folder / "grams.npy", "f4", (rows, 2), [i / 4 for i in range(2 * rows)])


class Cluster:
    """`mneme dev` over a folder."""

    def __init__(self, mneme: str, folder: pathlib.Path, name: str, size: list) -> None:
        self.mneme = mneme
        self.folder = folder
        self.data = folder / name
        listen = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
        command = [mneme, "dev", "--data", str(self.data), *listen, *size]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.http = {}
        for line in self.process.stdout:
            word, _, rest = line.strip().partition(" ")
            if word == "ready":
                break
            name, _, address = rest.partition("=")
            self.http[name] = address

    def run(self, command: str, within: str = "files") -> dict:
        """A command's exit code and what it printed as JSON."""
        config = ["--config", str(self.data / "client.toml"), "--json"]
        words = shlex.split(command.format(folder=self.folder))
        arguments = [self.mneme, *words, *config]
        done = subprocess.run(arguments, cwd=self.folder / within, capture_output=True, text=True)
        printed = json.loads(done.stdout) if done.stdout.strip() else None
        print(f"{done.returncode} {command}  {done.stderr.strip()}", flush=True)
        return {"command": command, "code": done.returncode, "printed": printed}

    def make(self, commands: list, within: str = "files") -> None:
        """Runs commands that must succeed."""
        for command in commands:
            assert self.run(command, within)["code"] == 0, command

    @contextlib.contextmanager
    def serving(self, line: str) -> Iterator[tuple[subprocess.Popen, str]]:
        """Runs a member or a node in a process of its own, and gives that and its address."""
        command = [self.mneme, *line.split(), "--listen", "127.0.0.1:0", "--json"]
        with subprocess.Popen(command, cwd=self.data, stdout=subprocess.PIPE) as process:
            try:
                yield process, json.loads(process.stdout.readline())["listen"]
            finally:
                process.kill()

    @contextlib.contextmanager
    def serving_apart(self) -> Iterator[Callable[..., contextlib.AbstractContextManager]]:
        """Runs the catalogue of an ended `mneme dev`, and gives a function that runs a node."""
        with self.serving("meta --id 1 --data catalogue --cert certs/catalogue") as (_, address):
            config = f'catalogue = ["{address}"]\nidentity = "certs/client"\ndeadline = "60s"\n'
            (self.data / "client.toml").write_text(config)

            def node(name: str, more: str = "") -> contextlib.AbstractContextManager:
                own = f"--data nodes/{name} --cert certs/{name} --domain {name} {more}"
                return self.serving(f"server --catalogue {address} {own} {' '.join(ONE_POOL)}")

            yield node

    def remove_certificates(self) -> None:
        for left in ("certs", "client.toml", "lock"):
            subprocess.run(["rm", "-r", self.data / left], check=True)

    def metrics(self, part: str) -> dict:
        """Names of metrics with their type and labels."""
        with urllib.request.urlopen(f"http://{self.http[part]}/metrics") as answer:
            text = answer.read().decode()
        kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M))
        labels = {name: set() for name in kinds}
        for sample, found in re.findall(r"^(\w+)(?:\{(.*)\})? ", text, re.M):
            name = max((name for name in kinds if sample.startswith(name)), key=len)
            labels[name] |= {sample, *re.findall(r'(\w+)="', found)}
        return {name: [kinds[name], *sorted(labels[name])] for name in sorted(kinds)}

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()


def options(mneme: str, command: tuple = ()) -> dict:
    """All options of a command and of those below it, as its help names them."""
    text = subprocess.run([mneme, *command, "--help"], capture_output=True, text=True).stdout
    found = {" ".join(command): sorted(set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)", text, re.M)))}
    below = re.search(r"^Commands:\n((?: .*\n|\n(?= ))*)", text, re.M)
    for name in re.findall(r"^  (\w[\w-]*)", below.group(1) if below else "", re.M):
        if name != "help":
            found |= options(mneme, (*command, name))
    return found


def record(path: pathlib.Path, cluster: Cluster, commands: list, within: str = "files") -> list:
    """Writes what the commands answer, one a line, and returns it."""
    answers = [cluster.run(command, within) for command in commands]
    lines = [json.dumps(answer, separators=(",", ":")) for answer in answers]
    path.write_text("[\n" + ",\n".join(lines) + "\n]\n")
    return answers


def pack(path: pathlib.Path, folder: pathlib.Path, *names: str) -> None:
    with tarfile.open(path, "w:gz", compresslevel=9) as archive:
        for name in names:
            archive.add(folder / name, name)
    assert path.stat().st_size <= 256 << 10, f"{path} is too large for the repository"


def wait_until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not holds():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.1)


class LogRecord(NamedTuple):
    journal: int
    kind: int
    contents: bytes


def log_records(node: pathlib.Path) -> Iterator[LogRecord]:
    """The records that a restart replays, of a log that has not yet reused a segment."""
    manifest = (node / "wal/manifest").read_bytes()
    segments, log = struct.unpack_from("<IQ", manifest, 12)
    checkpointed = dict(struct.iter_unpack("<QQ", manifest[32 + 16 * segments : -4]))
    for path in node.glob("wal/*.segment"):
        segment = path.read_bytes()
        for group in range(0, len(segment), 4096):
            of_log, _, group_bytes = struct.unpack_from("<3Q", segment, group + 8)
            at = group + 32
            while of_log == log and at < group + 32 + group_bytes:
                journal, index, kind, size = struct.unpack_from("<QQ7xBQ", segment, at)
                if index > checkpointed.get(journal, -1):
                    yield LogRecord(journal, kind, segment[at + 32 : at + 32 + size])
                at += 32 + size


def has_both_catch_ups(node: pathlib.Path) -> bool:
    """Whether the log has rows of a finished catch-up, and of an unfinished one."""
    kinds = {}
    for found in log_records(node):
        if found.kind != ENTRY:
            kinds.setdefault(found.journal, set()).add(found.kind)
    return {BEGIN, CHANGE_ROWS, END} in kinds.values() and {BEGIN, CHANGE_ROWS} in kinds.values()


def interrupt_catch_up(mneme: str, folder: pathlib.Path) -> pathlib.Path:
    """Makes the directory of a `mneme dev` that was killed while node-1 caught up."""
    npy(folder / "files/twos.npy", "f4", (16384, 16), [2] * (16384 * 16))
    with Cluster(mneme, folder, "catch_up", ["--nodes", "2", *ONE_POOL]) as cluster:
        pass  # It cannot stop one node, so separate processes take its files over.
    with cluster.serving_apart() as node:

        def is_midway() -> bool:
            moves = cluster.run("cluster show")["printed"]["moves"]
            return len(moves) == 1 and has_both_catch_ups(cluster.data / "nodes/node-1")

        with node("node-2"):
            with node("node-1") as (process, _):
                cluster.make(MAKE_CATCH_UP)
                process.terminate()
                process.wait()
            cluster.make(MISSED)
            with node("node-1"):
                wait_until("the catch-ups", is_midway)
    cluster.remove_certificates()
    return cluster.data


def check_formats(data: pathlib.Path) -> None:
    """Checks that the cluster with the catch-ups has the formats of cluster version 3."""
    node = data / "nodes/node-1"
    assert has_both_catch_ups(node), "the catch-ups are not in the log"
    entries = [found.contents for found in log_records(node) if found.kind == ENTRY]
    assert any(entry.startswith(struct.pack("<HB", 4, 11)) for entry in entries), "no entry 4"
    formats = [path.read_bytes()[4] for path in node.glob("tables/*/table")]
    assert 4 in formats, "no node record 4"
    # The format, and one column with tag 12 and cluster version 3.
    tagged = struct.pack("<I3B", 6, 1, 12, 3)
    assert tagged in (data / "catalogue/catalogue.redb").read_bytes(), "no catalogue record 6"


def record_catch_up(mneme: str, folder: pathlib.Path, target: pathlib.Path) -> None:
    data = interrupt_catch_up(mneme, folder)
    check_formats(data)
    pack(target / "catch_up.tar.gz", folder, "catch_up")
    shutil.copytree(data, folder / "returned", ignore=shutil.ignore_patterns("node-2"))
    with Cluster(mneme, folder, "catch_up", ONE_POOL) as cluster:
        cluster.make(["cluster set --copy-bandwidth 64MiB", "cluster wait"])
        both = record(target / "catch_up.json", cluster, USE_BOTH_NODES)
    with Cluster(mneme, folder, "returned", ONE_POOL) as cluster:
        wait_until("node-2 to be dead", lambda: cluster.run("node remove node-2")["code"] == 0)
        alone = record(target / "returned.json", cluster, USE_RETURNED_NODE)
    assert all(answer["code"] == 0 for answer in both + alone)
    # A finished catch-up counts in full, and an interrupted one not at all.
    rows, own_rows = ([pull["printed"]["rows"] for pull in of[-3:]] for of in (both, alone))
    assert rows[:2] == own_rows[:2]
    assert [row["values"][0] for row in rows[2] + own_rows[2]] == [2, 2, 1, 1]


def record_parts(mneme: str, folder: pathlib.Path, target: pathlib.Path) -> None:
    layer = {"multipliers": [int("1" * 19)] * 16, "primes": [[1]], "offsets": [0], "rows": 1}
    layers = [{"layer": number, **layer} for number in range(1024)]
    metadata = {"vocab": 2, "orders": [16], "heads": 1, "pad": 0, "seed": 0, "layers": layers}
    (folder / "files/long.json").write_text(json.dumps(metadata))
    with Cluster(mneme, folder, "large", ONE_POOL) as cluster:
        cluster.make(MAKE_PARTS)
    manifest = json.loads((folder / "parts/large.snapshot").read_text())
    assert manifest["format"] == 3 and len(manifest["parts"]) > 1, "the manifest has no parts"
    pack(target / "parts.tar.gz", folder, "parts")
    with Cluster(mneme, folder, "from_parts", ONE_POOL) as cluster:
        answers = record(target / "parts.json", cluster, RESTORE_PARTS, within="parts")
    assert all(answer["code"] == 0 for answer in answers)


def tags_of_records(node: pathlib.Path) -> set[int]:
    """The tags in a node's records of its tables."""
    tags = set()
    for path in node.glob("tables/*/table"):
        _, _, section = path.read_bytes().partition(b"\xffmnemetg")
        at = 1
        for _ in range(section[0] if section else 0):
            tag, _, size = section[at : at + 3]
            assert max(tag, size) < 128, "a number takes more than one byte"
            tags.add(tag)
            at += 3 + size
    return tags


def check_shipping_formats(data: pathlib.Path, files: pathlib.Path) -> None:
    """Checks that the cluster with the bundle has the formats of cluster version 4."""
    node = data / "nodes/node-1"
    journals = {found.journal for found in log_records(node)}
    assert NO_JOURNAL in journals and (node / "wal/renewed").exists(), "the log is not renewed"
    assert len(journals) > len(CATCHING_UP), "the last pushes are not in the log"
    lacking = {14, 15, 16, 17, 19, 22, 25} - tags_of_records(node)
    assert not lacking, f"no node record has the tags {lacking}"
    # The format, and then a command that names the bundle.
    catalogue = (data / "catalogue/catalogue.redb").read_bytes()
    assert re.search(rb"(?s)\x07\0\0\0.{1,80}\x07default\x06ranker", catalogue), "no record 7"
    backup = json.loads((files / "catalogue.backup").read_text().partition("\n")[2])
    assert backup["keeps_primaries"] and backup["bundles"][0]["labels"], "no tags 21 and 24"
    steps = json.loads((files / "steps/second.snapshot").read_text())["snapshot"]
    assert steps["chain"]["length"] == 2, "the manifest has no chain"
    assert str(-0.5 * 2**20) in json.dumps(steps), "the manifest has no step=catch_up"
    tables = json.loads((files / "backups/nightly.snapshot").read_text())["snapshot"]["tables"]
    for field in "protected_from_drop", "signed_keys", "columns":
        assert any(table.get(field) for table in tables), f"the manifest has no {field}"
    for export in "prices.safetensors", "prices.parquet":
        assert b"mneme.table" in (files / export).read_bytes(), f"{export} describes no table"


def make_shipping(mneme: str, folder: pathlib.Path, size: list) -> pathlib.Path:
    """Makes the directory of a `mneme dev` that was killed after MAKE_SHIPPING."""
    (folder / "shipped").mkdir()
    for name, text in SHIPPED_FILES.items():
        (folder / "shipped" / name).write_text(text)
    with Cluster(mneme, folder, "shipping", size) as cluster:
        pass  # It has no --scrub-interval, so separate processes take its files over.
    with cluster.serving_apart() as node, node("node-1", "--scrub-interval 1s"):
        cluster.make(MAKE_BEFORE_RENEWAL)
        pushed = time.time()
        mark = cluster.data / "nodes/node-1/wal/renewed"
        wait_until("a renewal of the log", lambda: mark.stat().st_mtime > pushed)
    with Cluster(mneme, folder, "shipping", size) as cluster:
        cluster.make(MAKE_SHIPPING, within="shipped")
    cluster.remove_certificates()
    return cluster.data


def record_shipping(mneme: str, folder: pathlib.Path, target: pathlib.Path) -> None:
    (folder / "cold").mkdir()
    size = [*ONE_POOL, "--cache-dir", str(folder / "cold")]
    check_shipping_formats(make_shipping(mneme, folder, size), folder / "shipped")
    for name in "shipping", "shipped":
        pack(target / f"{name}.tar.gz", folder, name)
    for data, name, commands in (
        ("shipping", "shipping", USE_SHIPPING),
        ("from_shipped", "shipped", RESTORE_SHIPPED),
        ("from_backup", "labels", REBUILD_SHIPPED),
    ):
        with Cluster(mneme, folder, data, size) as cluster:
            answers = record(target / f"{name}.json", cluster, commands, within="shipped")
        for answer in answers:
            assert (answer["code"] != 0) == (answer["command"] in KEPT_SHIPPING), answer


def record_erasures(mneme: str, folder: pathlib.Path, target: pathlib.Path) -> None:
    (folder / "erased").mkdir()
    (folder / "erased/prices.csv").write_text(SHIPPED_FILES["prices.csv"])
    npy(folder / "erased/twos.npy", "f4", (65536, 16), [2] * (65536 * 16))
    with Cluster(mneme, folder, "erasures", ONE_POOL) as cluster:
        cluster.make(MAKE_ERASURES, within="erased")
        catalogue = re.search("(?m)^catalogue.*", (cluster.data / "client.toml").read_text())
        (folder / "ann.toml").write_text(f'{catalogue[0]}\nidentity = "ann"\n')
        command = [mneme, *KILLED_IMPORT.split()]
        with subprocess.Popen(command, cwd=folder / "erased") as importing:

            def has_rows() -> bool:
                assert importing.poll() is None, "the import has ended"
                return bool((cluster.run("table describe slow/part")["printed"] or {}).get("rows"))

            wait_until("the first rows", has_rows)
            importing.kill()
    cluster.remove_certificates()
    lacking = {33, 34, 37, 38} - tags_of_records(cluster.data / "nodes/node-1")
    assert not lacking, f"no node record has the tags {lacking}"
    for name in "erasures", "erased":
        pack(target / f"{name}.tar.gz", folder, name)
    with Cluster(mneme, folder, "erasures", ONE_POOL) as cluster:
        answers = record(target / "erasures.json", cluster, USE_ERASURES, within="erased")
    for answer in answers:
        assert (answer["code"] != 0) == (answer["command"] in KEPT_ERASURES), answer


def main() -> None:
    mneme, target = str(pathlib.Path(sys.argv[1]).resolve()), pathlib.Path(sys.argv[2])
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        folder = pathlib.Path(folder)
        write_files(folder / "files")
        (folder / "repository").mkdir()
        device = folder / "device" / "dax"
        device.parent.mkdir()
        device.write_bytes(bytes(32 << 20))
        in_dram = ("cluster", ["--members", "3", "--nodes", "2", "--memory", "dram:256MiB"])
        on_device = ("on_device", ["--memory", f"dax:{device}"])
        shared = ("shared", ["--nodes", "3", "--memory", "dram:256MiB"])
        two_nodes = ["--nodes", "2", "--memory", "dram:256MiB"]
        for kind, commands in (
            (in_dram, MAKE),
            (on_device, MAKE_ON_DEVICE),
            (shared, MAKE_SHARED),
            (("on_disk", two_nodes), MAKE_ON_DISK),
        ):
            with Cluster(mneme, folder, *kind) as cluster:
                cluster.make(commands)
            cluster.remove_certificates()
        packed = "cluster", "on_device", "device", "shared", "on_disk", "files"
        pack(target / "cluster.tar.gz", folder, *packed)
        with Cluster(mneme, folder, *in_dram) as cluster:
            record(target / "answers.json", cluster, READ + CHANGE)
            metrics = {part: cluster.metrics(part) for part in ("catalogue", "node-1")}
        with Cluster(mneme, folder, *on_device) as cluster:
            record(target / "on_device.json", cluster, READ_ON_DEVICE)
        with Cluster(mneme, folder, *shared) as cluster:
            record(target / "shared.json", cluster, READ_SHARED + CHANGE_SHARED)
            shared_metrics = {part: cluster.metrics(part) for part in ("catalogue", "node-1")}
        for name, commands in ("on_disk", USE_ON_DISK), ("restored", RESTORE), ("rebuilt", REBUILD):
            with Cluster(mneme, folder, name, two_nodes) as cluster:
                record(target / f"{name}.json", cluster, commands)
        record_catch_up(mneme, folder, target)
        record_parts(mneme, folder, target)
        record_shipping(mneme, folder, target)
        record_erasures(mneme, folder, target)
    names = {"options": options(mneme), "metrics": metrics, "routes": ROUTES}
    names["shared_metrics"] = shared_metrics
    shutil.copy(pathlib.Path(__file__).parents[1] / "deploy/helm/values.yaml", target)
    (target / "names.json").write_text(json.dumps(names, indent=1) + "\n")


if __name__ == "__main__":
    main()
