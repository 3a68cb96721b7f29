"""A row of the table of limits, and the messages for input that exceeds it."""

from typing import NamedTuple

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
BYTES, CHARACTERS = "bytes", "characters"


class Limit(NamedTuple):
    subject: str
    """The input, as messages and the manual name it: "a filter"."""
    size: int
    unit: str = BYTES
    """What `size` counts, as a plural."""
    depth: int = 0
    """The maximum nesting, or 0 if the input has none."""
    setting: str = ""
    """The setting that changes `size`."""
    note: str = ""
    """For the manual."""
    is_stream: bool = False
    """Whether the input can come from a pipe or a connection that never ends."""

    @property
    def amount(self) -> str:
        """Return the size with its unit, such as "512 KiB" or "1,024 characters"."""
        if self.unit == BYTES:
            for factor, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
                if self.size >= factor and self.size % (factor // 2) == 0:
                    return f"{self.size / factor:,g} {name}"
        return f"{self.size:,} {self.unit}"

    @property
    def too_large(self) -> str:
        return f"{self.subject} exceeds {self.amount}"

    @property
    def too_deep(self) -> str:
        return f"nesting exceeds {self.depth} levels"
