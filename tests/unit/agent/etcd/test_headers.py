"""Cached HPACK header blocks decode as `hpack` decodes them."""

import random
from functools import partial

import hpack
import pytest
from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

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


def test_short_huffman_string_decodes_as_in_hpack() -> None:
    """Most strings are valid. Others are random, contain EOS, or have wrong padding."""
    rng, encode = random.Random(1), HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH).encode
    for _ in range(1_500):
        text = "".join(rng.choices("0123456789mun~é", k=rng.randrange(9)))
        content = encode(text.encode()) + rng.choice((b"", b"", b"\xff", b"\xff" * 4, rng.randbytes(2)))
        block = b"\x40\1a\1b\x7e" + bytes((0x80 | len(content),)) + content + b"\xbe"
        try:
            expected = hpack.Decoder().decode(block)
        except hpack.HPACKError:
            with pytest.raises(hpack.HPACKError):
                Headers(1 << 14).read(block)
        else:
            decoded = Headers(1 << 14).read(block)
            assert decoded.fields == dict(expected)
            assert decoded.size == sum(32 + len((name + value).encode()) for name, value in expected)


def test_name_of_the_newest_entry_needs_an_entry() -> None:
    with pytest.raises(hpack.InvalidTableIndex):
        Headers(1 << 14).read(b"\x7e\1v")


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
