"""Cached HPACK header blocks decode as `hpack` decodes them."""

import random
from functools import partial

import hpack

from coordd_agent.etcd.connection.headers import MAX_CACHED_BLOCKS, Headers


def test_cached_block_follows_changes_of_the_dynamic_table() -> None:
    """The test inserts and evicts entries, and resizes the table."""
    rng = random.Random(1)
    ours, plain, encoder = Headers(1 << 14), hpack.Decoder(1 << 14), hpack.Encoder()
    repeated = 0
    for _ in range(5_000):
        if rng.random() < 0.02:
            encoder.header_table_size = rng.choice([0, 100, 200, 4096])
        fields = [(":path", f"/method{rng.randrange(3)}"), ("te", "trailers")]
        if rng.random() < 0.1:
            fields.append(("grpc-timeout", f"{rng.randrange(10_000)}m"))
        block = encoder.encode(fields)
        repeated += block in ours._cache
        assert ours.read(block).fields == dict(plain.decode(block)) == dict(fields)
        assert len(ours._cache) <= MAX_CACHED_BLOCKS
    assert repeated > 1_000


def test_token_is_not_confused_with_an_evicted_one_at_the_same_index() -> None:
    """The header table has room for one of these tokens, and a new entry may get the memory address of the evicted
    one."""
    ours, encode = Headers(1 << 14), partial(hpack.Encoder().encode, huffman=False)
    for round_ in range(200):
        tokens = [f"{round_}{letter}" * 600 for letter in "abc"]
        for _ in range(2):
            assert ours.read(encode([("authorization", tokens[0])])).fields == {"authorization": tokens[0]}
        ours.read(encode([("authorization", token) for token in tokens[1:]]))
        assert ours.read(encode([("authorization", tokens[2])])).fields == {"authorization": tokens[2]}
