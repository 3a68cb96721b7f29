"""The query behind the status row of a full disk."""

from coordd.messages.shapes import Wire


class GetLargestPrefixes(Wire, frozen=True, tag="qkp"):
    """Return the largest top-level prefixes, such as `shop/` or `/registry/`. Permission: operator:read."""


class LargestPrefixes(Wire, frozen=True, tag="rkp"):
    sizes: tuple[tuple[str, int], ...]
    """Each prefix with its bytes as a quota counts them, largest first. "" stands for the keys without a prefix."""
