"""Torn writes: after a power failure, unsynced bytes may hold new data, old data, zeros or noise."""

from tests.correctness.sim.randomness import SeededRandom

SECTOR = 512
"""The number of bytes that a disk writes atomically."""


def torn(before: bytes, after: bytes, rng: SeededRandom) -> bytes:
    """Return a file's content after an interrupted write of `after` over `before`.

    Bytes outside the write stay intact, even in a sector that it touched (SQLite's "powersafe overwrite").
    """
    old = before.ljust(len(after), b"\0")
    sector = next((offset for offset in range(0, len(after), SECTOR) if not _same(old, after, offset)), None)
    if sector is None:
        return after
    changed = next(offset for offset in range(sector, len(after)) if old[offset] != after[offset])
    kind = rng.choice(["cut", "sectors", "noise"])
    if kind == "sectors":
        return mixed(before, after, rng)
    cut = rng.randint(changed, len(after))
    rest = before[cut:] if kind == "cut" else rng.randbytes(min(4096, len(after) - cut))
    return after[:cut] + rest


def mixed(before: bytes, after: bytes, rng: SeededRandom) -> bytes:
    """Return a file in which each changed sector has either its old or its new content."""
    old, result = before.ljust(len(after), b"\0"), bytearray(after)
    for offset in range(0, len(after), SECTOR):
        if not _same(old, after, offset) and rng.happens(0.5):
            result[offset : offset + SECTOR] = old[offset : min(offset + SECTOR, len(after))]
    return bytes(result)


def _same(first: bytes, second: bytes, offset: int) -> bool:
    return first[offset : offset + SECTOR] == second[offset : offset + SECTOR]
