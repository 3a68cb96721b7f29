"""Keys, with sessions and locks on them."""

import random

from tests.compat.differential.steps import Step

__all__ = ["steps"]

KEYS = ("a", "a/b", "a/b/c", "a/d", "b", "B", "a%20b", "a%2Fb", "%C3%BC", "a/")
VALUES = (b"", b"1", b"two", b"\x00\xff", b'{"a": 1}')
READS = (
    "",
    "?recurse",
    "?keys",
    "?keys&separator=/",
    "?raw",
    "?keys&separator=b",
    "?recurse&separator=/",
    "?recurse&raw",
)
UNCLEAN_PREFIXES = ("a//", "/a/", "a/./", "a/b/../", "/", "c//")
SESSIONS = ("s1", "s2")


def steps(rng: random.Random, count: int) -> list[Step]:
    made = [Step("PUT", "session/create", {"Behavior": rng.choice(("release", "delete")), "LockDelay": "0s"}, "s1")]
    made.append(Step("PUT", "session/create", {"Name": "second", "LockDelay": "0s"}, "s2"))
    return made + [_step(rng) for _ in range(count)]


def _step(rng: random.Random) -> Step:
    key = rng.choice(KEYS)
    match rng.randrange(11):
        case 0 | 1 | 2:
            return Step("GET", f"kv/{rng.choice((key, ''))}{rng.choice(READS)}")
        case 3 | 4:
            return Step("PUT", f"kv/{key}{rng.choice(('', '?flags=7', '?cas=0', '?cas=1'))}", rng.choice(VALUES))
        case 5 | 6:
            session = rng.choice((*(f"{{{name}}}" for name in SESSIONS), "", "none"))
            operation = rng.choice(("acquire", "release"))
            return Step("PUT", f"kv/{key}?{operation}={session}", rng.choice(VALUES))
        case 7:
            return Step("DELETE", f"kv/{key}{rng.choice(('', '?recurse', '?cas=0', '?cas=1'))}")
        case 8:
            return Step("GET", rng.choice(("session/list", "session/node/{node}", "session/info/{s1}")))
        case 9 if rng.random() < 0.3:  # with this `cas`, Consul writes nothing either
            return Step("PUT", "kv/expiring?ttl=1h&cas=1", b"1")
        case 9:
            return Step("DELETE", f"kv/{rng.choice(UNCLEAN_PREFIXES)}?recurse")
        case _:
            return Step("PUT", f"session/{rng.choice(('destroy', 'renew'))}/{{{rng.choice(SESSIONS)}}}")
