"""Replaces the clocks and sources of randomness of the whole process, as libfaketime does.

So code that newly reads a clock or draws an ID can't make a run irreproducible, unless it binds the
function at import.
"""

import contextlib
import os
import random
import sys
import time
from collections.abc import Iterator
from unittest import mock

from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.free_space import constant_free_space

EPOCH = 1_800_000_000.0
"""The Unix time at which the monotonic clock shows 0."""


def fix_hash_seed() -> None:
    """Re-execute this program with PYTHONHASHSEED=0, unless that is set.

    Agents and clients iterate over sets of strings, whose order depends on the hash seed.
    """
    if sys.flags.hash_randomization:
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})


@contextlib.contextmanager
def virtual_system(loop: VirtualLoop, rng: SeededRandom) -> Iterator[None]:
    """Make `time` follow the loop's clock, and derive `random`, `secrets` and `uuid` from `rng`. Disks
    have a constant free space."""
    entropy, state = rng.branch("entropy"), random.getstate()
    random.seed(rng.branch("random").getrandbits(64))
    clocks = mock.patch.multiple(
        time,
        monotonic=loop.time,
        clock_gettime=lambda clock: loop.time(),
        time=lambda: EPOCH + loop.time(),
        time_ns=lambda: int(EPOCH) * 10**9 + int(loop.time() * 1e9),
    )
    with (
        clocks,
        constant_free_space(),
        mock.patch.object(os, "urandom", entropy.randbytes),
        mock.patch("random._urandom", entropy.randbytes),
    ):
        try:
            yield
        finally:
            random.setstate(state)
