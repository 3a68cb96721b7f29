"""Sessions of all kinds, and the effects of failed or deregistered checks, services and nodes on them and their keys."""

import random
from typing import Any

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

CHECKS = (["c1"], ["c1", "c2"], ["c1", "c1"], ["web"], ["serfHealth"], ["none"], [""], [], None)
FIELDS: dict[str, tuple[Any, ...]] = {
    "Name": ("x", "", None),
    "LockDelay": ("0s", "0s", "10m", "1.5s", "", "x", "5", "-1s", 0, 5, 999, 1000, 20 * 10**9, -5, 1.5, None),
    "Behavior": ("release", "delete", "delete", "Delete", "x", "", None),
    "TTL": ("10s", "10.5s", "1m", "24h", "9s", "25h", "x", "10", "0s", "-1s", "", 10, None),
    "NodeChecks": CHECKS,
    "Checks": CHECKS,
    "ServiceChecks": ([{"ID": "web"}], [{"ID": "web", "Namespace": ""}], [{"ID": "none"}], [{}], [], None),
}
NODES = ("n1", "n1", "N1", "{node}", "nobody", "", None)
SESSIONS = ("{s1}", "{s1}", "{s2}", "{s2}", "", "none", "00000000-0000-0000-0000-000000000000")
STATUSES = ("passing", "passing", "warning", "critical")
KEYS = ("{run}/a", "{run}/b", "{run}/c")
"""Each run has its own keys, because lock delays outlast a run."""


def steps(rng: random.Random, count: int) -> list[Step]:
    return [_register("passing"), *(_step(rng) for _ in range(count))]


def _step(rng: random.Random) -> Step:
    key, session = rng.choice(KEYS), rng.choice(SESSIONS)
    match rng.randrange(16):
        case 0 | 1 | 2:
            return Step("PUT", "session/create", _session(rng), rng.choice(("s1", "s2")))
        case 3:
            plain = {"Node": "n1", "NodeChecks": ["c1"], "LockDelay": rng.choice(("0s", "10m"))}
            return Step("PUT", "session/create", plain, rng.choice(("s1", "s2")))
        case 4 | 5 | 6 | 7:
            return Step("PUT", f"kv/{key}?{rng.choice(('acquire', 'acquire', 'release'))}={session}", b"1")
        case 8 | 9:
            return Step("GET", f"kv/{key}")
        case 10:
            return Step("PUT", f"session/{rng.choice(('destroy', 'renew'))}/{session}")
        case 11 | 12:
            reads = f"info/{session}", "list", "node/n1", "node/N1", "node/{node}", "node/nobody"
            return Step("GET", f"session/{rng.choice(reads)}")
        case 13 | 14:
            return _register(rng.choice(STATUSES), rng.choice(STATUSES))
        case _:
            gone = rng.choice(({"CheckID": "c1"}, {"CheckID": "web"}, {"ServiceID": "web"}, {}))
            return Step("PUT", "catalog/deregister", {"Node": "n1"} | gone)


def _session(rng: random.Random) -> Any:
    """Return a session that is usually valid for an external node, which has no `serfHealth` check."""
    made = {"Node": rng.choice(NODES), "NodeChecks": rng.choice(([], ["c1"]))}
    made |= {name: rng.choice(values) for name, values in FIELDS.items() if rng.random() < 0.25}
    return mutate(rng, made) if rng.random() < 0.1 else made


def _register(status: str, of_service: str = "passing") -> Step:
    checks = [{"CheckID": name, "Status": status} for name in ("c1", "c2")]
    checks.append({"CheckID": "web", "ServiceID": "web", "Status": of_service})
    node = {"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web"}, "Checks": checks}
    return Step("PUT", "catalog/register", node)
