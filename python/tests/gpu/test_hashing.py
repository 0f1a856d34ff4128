"""The kernel hashes tokens to the rows that `Engram.row_ids` names."""

from __future__ import annotations

import mneme
import numpy as np
import pytest
from driver import Array
from lookups import await_way, opened
from mneme import engram, gpu

VOCABULARY = np.array([3, 0, 1, 1, -1, 2, 4, 4, 5, 6])
GEOMETRIES = {
    "plain": {"vocab": 10},
    "compressed": {"vocabulary": VOCABULARY},
    "pad ends a text": {"vocab": 10, "model": "qwen4-exp"},
}
HEADS = 6


def engram_of(client, name, **geometry):
    """Each row holds its own id."""
    geometry = engram.Geometry([50, 60, 70], heads=2, layers=[1, 15], pad=2, **geometry)
    table = engram.create_table(client, name, geometry, dim=1, optimizer=None, shards=2)
    ids = np.arange(table.describe()["rows"])
    table.push(ids, np.float32(ids[:, None]), mode="assign")
    table.seal()
    return engram.Engram(table, geometry.vocabulary)


def row_ids(lookup, stream, tokens, last=None, **options):
    length = tokens.shape[-1] if last is None else min(last, tokens.shape[-1])
    out = Array.garbage((*tokens.shape[:-1], length, HEADS, 1))
    lookup(Array(tokens), out, last=last, stream=stream, **options)
    stream.wait()
    return out.read()[..., 0]


@pytest.mark.parametrize("geometry", GEOMETRIES)
def test_tokens_give_the_rows_of_the_host(cluster, name, stream, way, geometry):
    rows = engram_of(cluster, name, **GEOMETRIES[geometry])
    tokens = np.random.default_rng(1).integers(-1, 10, (5, 20))
    for layer, dtype in (1, np.int32), (15, np.int64):
        with opened(gpu.Source(rows, layer=layer), 100, way=way) as lookup:
            await_way(lookup, way)
            for texts in tokens, tokens[:, :1], tokens[0]:
                for last in None, 1, 3, 99:
                    found = row_ids(lookup, stream, texts.astype(dtype), last)
                    np.testing.assert_array_equal(found, rows.row_ids(texts, layer, last))
            lookup.check()


def test_no_n_gram_reaches_back_to_the_end_of_a_text(cluster, name, stream, way):
    rows = engram_of(cluster, name, vocabulary=VOCABULARY)
    # The tokens 6 and 7 are compressed to one id, but only 7 ends a text.
    texts = [1, 6, 9, 7], [7], [0, 8, 5, 9, 7]
    wanted = np.concatenate([rows.row_ids(text, 1) for text in texts])
    with opened(gpu.Source(rows, layer=1, eos=7), way=way) as lookup:
        found = row_ids(lookup, stream, np.concatenate(texts)[None])
    np.testing.assert_array_equal(found[0], wanted)


def test_the_count_is_one_of_texts(cluster, name, stream, way):
    rows = engram_of(cluster, name, vocab=10)
    tokens = np.array([[1, 2, 3], [4, 5, 6], [99, 99, 99]])
    with opened(gpu.Source(rows, layer=15), 6, way=way) as lookup:
        found = row_ids(lookup, stream, tokens, last=2, count=Array([2]))
        lookup.check()
    np.testing.assert_array_equal(found[:2], rows.row_ids(tokens[:2], 15, 2))
    assert not found[2].any()


def test_a_token_beyond_the_vocabulary_sets_the_status(cluster, name, stream, way):
    rows = engram_of(cluster, name, vocabulary=VOCABULARY)
    with opened(gpu.Source(rows, layer=1), way=way) as lookup:
        with pytest.raises(mneme.MnemeError, match="10"):
            assert np.isnan(row_ids(lookup, stream, np.array([[1, 10, 3]]), last=1)).all()
            lookup.check()
        # As on the host, only the tokens count that the wanted rows depend on.
        tokens = np.array([[10, 1, 3, 5, 6]])
        found = row_ids(lookup, stream, tokens, last=1)
        np.testing.assert_array_equal(found, rows.row_ids(tokens, 1, 1))
