"""Random changes to an input. Unlike libFuzzer's, they include long repetitions, which find deep recursion."""

from collections.abc import Sequence
from random import Random

from tests.fuzz.target import Target

_BYTES = (b"\0", b"\1", b"\x7f", b"\x80", b"\xc0", b"\xff", b"\xff" * 4, b"\n", b" ")
_CHARACTERS = tuple(text.encode() for text in ("é", "İ", "²", "٣", "\u2028", "\U0001f600", "9" * 20, "9" * 400))


def mutate(rng: Random, data: bytes, target: Target, others: Sequence[bytes]) -> bytes:
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        start = rng.randint(0, len(data))
        end = start + rng.choice((0, 1, 1, 2, 4, rng.randint(0, 40)))
        before, part, after = data[:start], data[start:end], data[end:]
        match rng.randrange(16):
            case 0 | 1 | 2 | 3 | 4:
                part = rng.choice(target.words)
            case 5 | 6:
                part = rng.choice(_BYTES + _CHARACTERS)
            case 7 | 8:
                part = rng.randbytes(len(part))
            case 9 | 10:
                part = bytes(byte ^ 1 << rng.randrange(8) for byte in part[:1]) + part[1:]
            case 11:
                part = b""
            case 12:
                after = b""
            case 13 | 14:
                other = rng.choice(others)
                part = other[rng.randint(0, len(other)) :][: rng.choice((8, 40, len(other)))]
            case _:
                part = rng.choice((part, rng.choice(target.words))) * rng.choice((2, 3, 70, 1100, 5000))
        data = (before + part + after)[: target.max_bytes]
    return data
