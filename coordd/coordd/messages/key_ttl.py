"""The range of a key's TTL. The leader and the clients check it, so it can change without a feature level."""

from coordd.errors import InvalidError

MIN_TTL_MS, MAX_TTL_MS = 1_000, 366 * 86_400_000


def require_key_ttl(milliseconds: int) -> int:
    """Return the TTL. Raises: InvalidError if it is out of range."""
    if not MIN_TTL_MS <= milliseconds <= MAX_TTL_MS:
        raise InvalidError("a key's TTL must be from 1 second to 366 days")
    return milliseconds
