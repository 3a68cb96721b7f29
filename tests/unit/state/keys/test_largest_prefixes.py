"""The largest top-level prefixes, against a sum in Python."""

import random
import re
from collections import Counter
from contextlib import closing

import pytest

from coordd.messages.command import KvPut
from coordd.messages.largest_prefixes import GetLargestPrefixes, LargestPrefixes
from tests.support.state.harness import StateHarness


@pytest.mark.parametrize("seed", range(20))
def test_largest_prefixes_equal_a_sum_of_all_keys(seed: int) -> None:
    rng = random.Random(seed)
    keys = {"".join(rng.choices("//aé-z", k=rng.randint(1, 5))): rng.randrange(100_000) for _ in range(seed * 4)}
    sizes = Counter[str]()
    with closing(StateHarness()) as state:
        for key, size in keys.items():
            state.done(KvPut(key, bytes(size)))
            sizes[match[0] if (match := re.match(".[^/]*/", key)) else ""] += 128 + 3 * len(key.encode()) + size
        assert state.get(LargestPrefixes, GetLargestPrefixes()).sizes == tuple(sizes.most_common(3))
