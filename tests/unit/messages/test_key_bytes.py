"""The strings of binary keys. They are stored, so they must never change."""

import cProfile
import random
import sys

import pytest

from coordd.messages.key_bytes import BYTES, bytes_of, common_prefix, longest_prefix, spelled, text_of


def test_only_nul_invalid_bytes_and_escape_characters_are_escaped() -> None:
    escaped = {0, *range(0xD800, 0xE000), *range(BYTES, BYTES + 256)}
    for key in (*(chr(code).encode(errors="surrogatepass") for code in escaped), *(b"%c" % n for n in range(128, 256))):
        assert text_of(b"a" + key + b"z") == f"a{spelled(key)}z"
        assert bytes_of(text_of(key)) == key
    others = "".join(chr(code) for code in range(sys.maxunicode + 1) if code not in escaped)
    assert text_of(others.encode()) == others


@pytest.mark.parametrize("part", [b"\0", b"\xff", b"a\xff", chr(BYTES).encode()])
def test_escaping_makes_no_call_for_each_byte(part: bytes) -> None:
    """The agent converts keys of up to 1.5 MiB on its event loop."""
    with cProfile.Profile() as profile:
        text_of(part * 1000)
    assert sum(entry.callcount for entry in profile.getstats()) < 1000


def test_long_string_has_the_bytes_of_its_characters() -> None:
    rng = random.Random(1)
    others = "a\0é\u07ff\uffff\U0010fdff\U0010ff00\U0010ffff"
    for alphabet in (spelled(bytes(range(256))) + others * 30, "\U0010fe00\0", "\U0010fe80a\udcf8\udcf4\udc8f\udcb8"):
        for _ in range(50):
            text = "".join(rng.choices(alphabet, k=rng.randrange(300)))
            assert bytes_of(text) == b"".join(map(bytes_of, text))


def test_common_prefix_ends_at_the_first_difference() -> None:
    for length in (*range(40), 60_000):
        stem = "k" * length
        assert common_prefix(f"{stem}a-tail", f"{stem}c-tail") == longest_prefix(f"{stem}a", f"{stem}c-tail") == stem
