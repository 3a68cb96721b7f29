"""Header blocks that are remembered mean what hpack reads in them."""

import random

import hpack

from coordd_agent.etcd.connection.headers import MAX_CACHED_BLOCKS, Headers


def test_a_block_is_read_as_if_nothing_were_remembered() -> None:
    """Whatever has changed the table between: new entries, those that they push out, and another size."""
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


def test_a_token_is_not_taken_for_an_earlier_one_in_the_same_place() -> None:
    """Only one of these fits into the table: the new entry may also lie in memory where the old one was."""
    ours, encoder = Headers(1 << 14), hpack.Encoder()
    for round_ in range(200):
        tokens = [f"{round_}{letter}" * 600 for letter in "abc"]
        for _ in range(2):
            assert ours.read(encoder.encode([("authorization", tokens[0])])).fields == {"authorization": tokens[0]}
        ours.read(encoder.encode([("authorization", token) for token in tokens[1:]]))
        assert ours.read(encoder.encode([("authorization", tokens[2])])).fields == {"authorization": tokens[2]}
