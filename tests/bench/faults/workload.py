"""The names that the clients and the trial share."""

TTL_S = 15
HEALTHY, FAILING = "healthy", "failing"
"""Two services with an instance on each client host. The checks of the second fail when the fault starts."""
HELD = "bench/held/"
"""The prefix of all locked keys."""


def lock_name(host: str) -> str:
    return f"{HELD}lock-{host}"


def session_key(host: str) -> str:
    return f"{HELD}session-{host}"
