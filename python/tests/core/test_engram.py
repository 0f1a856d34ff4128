"""Engram rows by tokens."""

from __future__ import annotations

import json
import pathlib
import pickle
import time
from typing import Any

import mneme
import numpy as np
import pytest
from mneme import engram
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

GOLDEN = json.loads((pathlib.Path(__file__).parents[3] / "proto/golden/engram.json").read_text())


def geometry(golden: dict[str, Any], **changes: Any) -> engram.Geometry:
    """The configuration of a model of the golden file."""
    names = ("vocab", "orders", "heads", "sizes", "pad", "seed")
    layers = [layer["layer"] for layer in golden["layers"]]
    return engram.Geometry(**{"layers": layers, **{n: golden[n] for n in names}, **changes})


@pytest.mark.parametrize("model", ["demo", "v41"])
def test_numbers_are_those_of_the_model(model: str) -> None:
    for made, wanted in zip(geometry(GOLDEN[model]).numbers()["layers"], GOLDEN[model]["layers"]):
        assert all(wanted[name] == value for name, value in made.items())


@pytest.fixture(scope="module")
def rows(cluster: mneme.Embedded) -> engram.Engram:
    """Row i is [i, i + 0.5]."""
    table = engram.create_table(cluster, "engram", geometry(GOLDEN["demo"]), dim=2, optimizer=None)
    count = table.describe()["rows"]
    table.push(np.arange(count), np.float32(np.arange(count)[:, None] + [0, 0.5]), mode="assign")
    return engram.Engram(table)


def test_tokens_become_the_rows_of_the_model(rows: engram.Engram) -> None:
    """Every golden vector matches, for one layer and for all layers."""
    first = 0
    for at, layer in enumerate(GOLDEN["demo"]["layers"]):
        for tokens, wanted in zip(GOLDEN["demo"]["sequences"], layer["row_ids"]):
            ids = rows.row_ids(tokens, layer=layer["layer"])
            np.testing.assert_array_equal(ids, np.array(wanted) + first)
            np.testing.assert_array_equal(rows.row_ids(tokens)[at], ids)
        first += layer["rows"]


@pytest.mark.parametrize("dtype", [np.int64, np.int32])
def test_no_n_gram_reaches_over_an_image(rows: engram.Engram, dtype: type) -> None:
    """All ways of asking agree, in batches and for the last token alone."""
    texts = np.array([[5, -1, 9], [7, 5, 9]], dtype)
    wanted = [[58, 199, 259, 418], [94, 195, 248, 419], [50, 201, 207, 321]]
    assert rows.row_ids(texts, layer=1)[0].tolist() == wanted
    every = rows.row_ids(texts)
    np.testing.assert_array_equal(every[:, 0, 2], rows.row_ids([9])[:, 0])
    np.testing.assert_array_equal(rows.row_ids(texts, last=1), every[:, :, 2:])
    for found in (rows.lookup(texts), rows.prefetch(texts).wait(timeout=30)):
        np.testing.assert_array_equal(found[..., 0], every)


def test_ids_outside_the_vocabulary_are_refused(rows: engram.Engram) -> None:
    texts = [[5, 9, 2], [5, 9, 1000]]
    for lookup in (rows.row_ids, rows.lookup, rows.prefetch):
        with pytest.raises(mneme.InvalidError, match="token 2 of text 1 .* id 1000"):
            lookup(texts)
    # Only what the wanted rows depend on is looked at.
    assert rows.row_ids([1000, 5, 9, 2], last=1, layer=1)[0, 0] == 42


def test_rows_are_ordered_by_text_token_and_head(rows: engram.Engram) -> None:
    """The result's axes are text, token and head."""
    tokens = np.array([[5, 9, 2], [999, 0, 999]])
    found = rows.lookup(tokens, layer=1)
    assert (found.shape, found.dtype) == ((2, 3, 4, 2), np.float32)
    assert found[0, :, :, 0].tolist() == [
        [58, 199, 259, 418],
        [58, 172, 207, 383],
        [42, 147, 260, 374],
    ]
    np.testing.assert_array_equal(found[..., 1], found[..., 0] + 0.5)
    out = np.empty_like(found)
    assert rows.lookup(tokens, out=out, layer=1) is out
    np.testing.assert_array_equal(out, found)
    every = rows.lookup(tokens)
    assert every.shape == (2, 2, 3, 4, 2)
    np.testing.assert_array_equal(every[0], found)
    np.testing.assert_array_equal(rows.lookup(tokens, last=1), every[:, :, -1:])
    assert rows.lookup(tokens[0], layer=1).shape == (3, 4, 2)
    assert rows.lookup(np.zeros((0, 3), int), layer=1).shape == (0, 3, 4, 2)


def test_a_prefetch_runs_while_the_caller_computes(rows: engram.Engram) -> None:
    tokens = np.array([[5, 9, 2]])
    tickets = [rows.prefetch(tokens, layer=layer) for layer in (1, 15)]
    found = [ticket.wait(timeout=30) for ticket in tickets]
    np.testing.assert_array_equal(found, rows.lookup(tokens))
    with pytest.raises(mneme.MnemeError, match="taken already"):
        tickets[0].wait()


def test_what_does_not_fit_is_refused(rows: engram.Engram, cluster: mneme.Embedded) -> None:
    for call in (
        lambda: rows.lookup([5], layer=2),
        lambda: rows.lookup(np.zeros((1, 1, 1), int)),
        lambda: rows.lookup([5], out=np.empty((1, 4, 2), np.float32)),
        lambda: engram.Engram(rows.table, vocabulary=[0, 1]),
        lambda: geometry(GOLDEN["demo"], vocab=None).numbers(),
        lambda: geometry(GOLDEN["demo"], heads=0).numbers(),
    ):
        with pytest.raises(mneme.InvalidError):
            call()
    plain = cluster.create_table("engram-plain", "dense", 2, rows=5)
    with pytest.raises(mneme.InvalidError, match="engram"):
        engram.Engram(plain)


@pytest.mark.parametrize("form", ["safetensors", "parquet"])
def test_an_export_keeps_the_numbers(cluster, rows: engram.Engram, tmp_path, form: str) -> None:
    cluster.table("engram").export_file(tmp_path / f"rows.{form}")
    cluster.import_file(f"engram-{form}", tmp_path / f"rows.{form}", create=True, seal=True)
    copy, tokens = engram.Engram(cluster.table(f"engram-{form}")), GOLDEN["demo"]["sequences"][0]
    np.testing.assert_array_equal(copy.row_ids(tokens), rows.row_ids(tokens))


def test_token_texts_are_normalized() -> None:
    for text, wanted in (
        ("The", "the"),
        ("ＡＢＣ", "abc"),
        ("Ça", "ca"),
        ("ﬁ", "fi"),
        ("ΟΔΟΣ", "οδοσ"),
        ("  a \t b\n", "a b"),
        (" ", " "),
        ("\n\n", " "),
        ("", ""),
    ):
        assert list(engram.normalize([text])) == [wanted]


def published() -> Any:
    """The steps of the models, done by tokenizers 0.x."""
    steps = [
        normalizers.NFKC(),
        normalizers.NFD(),
        normalizers.StripAccents(),
        normalizers.Lowercase(),
        normalizers.Replace(Regex("[ \t\r\n]+"), " "),
        normalizers.Replace(Regex("^ $"), "\ue000"),
        normalizers.Strip(),
        normalizers.Replace("\ue000", " "),
    ]
    return normalizers.Sequence(steps).normalize_str


def test_normalisation_is_that_of_tokenizers() -> None:
    letters = [chr(code) for code in (*range(0x1C80), *range(0x1D00, 0x3400), 0xE000, 0xFDFA)]
    texts = [*letters, *(f" A{letter}\t{letter}" for letter in letters)]
    assert list(engram.normalize(texts)) == list(map(published(), texts))


def test_a_vocabulary_is_compressed(cluster: mneme.Embedded) -> None:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    words = ["The the THE cafe café Café  the \n"] * 9
    tokenizer.train_from_iterator(words, trainers.BpeTrainer(initial_alphabet=alphabet))
    known = engram.vocabulary(tokenizer)
    ids = [known[tokenizer.token_to_id(word)] for word in ("The", "the", "THE", "Ġthe")]
    assert len(set(ids)) == 1
    assert known[tokenizer.token_to_id("A")] == known[tokenizer.token_to_id("a")]
    # Halves of characters stay apart, and new ids have no holes.
    assert known[tokenizer.token_to_id("Ã")] != known[tokenizer.token_to_id("Â")]
    assert sorted(set(known.tolist())) == list(range(int(known.max()) + 1))

    made = geometry(GOLDEN["demo"], vocab=None, vocabulary=known, pad=int(known[2]))
    table = engram.create_table(cluster, "engram-words", made, dim=1, optimizer=None)
    rows = engram.Engram(table, vocabulary=known)
    spelled = [[tokenizer.token_to_id(word)] for word in ("The", "the", "a")]
    first, second, other = rows.row_ids(spelled, layer=1)
    np.testing.assert_array_equal(first, second)
    assert (first != other).any()
    compressed = engram.Engram(table, compressed=True)
    np.testing.assert_array_equal(compressed.row_ids(known[spelled], layer=1)[0], first)
    # An image has no token before or after compression.
    image = [spelled[0][0], -1, spelled[2][0]]
    parted = rows.row_ids(image, layer=1)
    np.testing.assert_array_equal(parted[2:], other)
    compressed_image = [int(known[image[0]]), -1, int(known[image[2]])]
    np.testing.assert_array_equal(compressed.row_ids(compressed_image, layer=1), parted)
    with pytest.raises(mneme.InvalidError, match="digest"):
        engram.Engram(table, vocabulary=known[::-1])


def test_a_vocabulary_may_have_ids_that_are_no_tokens(cluster: mneme.Embedded) -> None:
    """The tokenizer's id 3 stands for images: its map has -1 there."""
    known = np.array([5, 9, 2, -1])
    made = geometry(GOLDEN["demo"], vocabulary=known)
    assert geometry(GOLDEN["demo"], vocab=None, vocabulary=known, pad=2).numbers()["vocab"] == 10
    table = engram.create_table(cluster, "engram-images", made, dim=1, optimizer=None)
    found = engram.Engram(table, vocabulary=known).row_ids([0, 3, 1], layer=1)
    assert found[:, 0].tolist() == [58, 94, 50]


def test_a_pickled_engram_looks_up_the_same_rows(rows: engram.Engram) -> None:
    again = pickle.loads(pickle.dumps(rows))
    assert (again.lookup([1, 2, 3]) == rows.lookup([1, 2, 3])).all()


@pytest.mark.parametrize("call", ["lookup", "prefetch", "pull_many"])
def test_a_busy_reader_in_place_sees_a_rollback_soon(
    cluster: mneme.Embedded, name: str, call: str
) -> None:
    """It must not wait for the next renewal of its lease, which takes seconds."""
    source = engram.create_table(cluster, f"{name}s", geometry(GOLDEN["demo"]), dim=1, shards=1)
    for value in (0, 1):
        source.push(np.arange(len(source)), np.full((len(source), 1), value, "f4"), mode="assign")
        cluster.publish(name, source=source)
    with mneme.connect(cluster.config, path="local", deadline=30) as client:
        table = client.table(name)
        rows, delays_s = engram.Engram(table), []
        read = {
            "lookup": lambda: rows.lookup([1]).any(),
            "prefetch": lambda: rows.prefetch([1]).wait().any(),
            "pull_many": lambda: client.pull_many({table: [1]})[table].any(),
        }[call]
        for _ in range(5):
            before = read()
            cluster.table(name).rollback()
            begun = time.monotonic()
            while read() == before and time.monotonic() - begun < 2:
                continue
            delays_s.append(time.monotonic() - begun)
            client.table(name)  # fetches the map
    assert np.median(delays_s) < 1, delays_s


def test_an_export_of_a_name_asks_for_the_table(tmp_path):
    with pytest.raises(TypeError, match=r"client\.table\('t'\)"):
        mneme.engram.export_checkpoint("t", tmp_path)
