"""The team of `tests/compat/consul_fixtures`: what its cluster holds, and what it answers before and after the move.

    python -m tests.compat.clients.team before|after FILE

asks the agent at Consul's own ports. Before, it first fills Consul, and FILE then keeps the answers. After, it exits with 1 if some
differ.
"""

import pickle
import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from coordd.processes.children import ProcessError, wait_for
from tests.compat.differential.accepted import is_accepted
from tests.compat.differential.differences import differences
from tests.compat.differential.side import Answer, Side
from tests.compat.differential.steps import Step

__all__ = ["MANAGEMENT", "PATIENCE_S", "TEAM", "Told", "answers_as_before", "ask_before", "copy_for_consul"]

TEAM = Path(__file__).parents[1] / "consul_fixtures"
"""`consul.d` and `services` in it are folders of settings."""
MANAGEMENT = (("X-Consul-Token", "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10"),)
TOKEN = "6f2a1c55-0d3e-4f6b-8a67-90f4f5a1c00"
POLICIES = {
    "agent": 'node "shop-1" { policy = "write" } service_prefix "" { policy = "read" }',
    "default": 'service_prefix "" { policy = "write" } node_prefix "" { policy = "write" } key_prefix "shop/" { policy = "read" }',
    "redis": 'service "redis" { policy = "write" }',
}
PATIENCE_S = 90
ABOUT_CHECKS = re.compile(r".*\.(Interval|Timeout|Type|Output): Consul (nothing|''), .*")
"""Later versions than 1.8 tell more of a check, and coordd the exit code of a program that is silent."""

QUESTIONS = (
    *(
        Step("DNS", name, {"type": kind})
        for name in (
            "web.service.consul",
            "v2.web.service.fra1.consul",
            "postgres.service.consul",
            "shop-1.node.consul",
        )
        for kind in ("A", "SRV", "TXT")
    ),
    *(
        Step("DNS", f"{name}.consul", {"type": "SRV"})
        for name in (
            "smtp.service",
            "imap.service",
            "redis.service",
            "outside.service",
            "outside.query",
            "none.service",
        )
    ),
    Step("GET", "catalog/services", headers=MANAGEMENT, settles=True, unordered=True),
    *(
        Step("GET", f"health/service/{name}?passing", headers=MANAGEMENT, settles=True, unordered=True)
        for name in ("web", "postgres", "smtp", "redis", "outside")
    ),
    Step("GET", "kv/shop/?recurse", headers=MANAGEMENT, settles=True),
    Step("GET", "kv/shop/limit?raw"),
    Step("GET", "acl/token/self", headers=(("X-Consul-Token", f"{TOKEN}3"),), only_names=True),
    Step("GET", "query/outside/execute", headers=MANAGEMENT, settles=True),
)


class Told(NamedTuple):
    answers: list[Answer]
    ids: dict[str, str]
    """They are to be the same after the move."""


def copy_for_consul(places: Iterable[Path], directory: Path) -> None:
    """Consul reads no files but those in UTF-8. `places`: files and folders, in the order in which they count."""
    directory.mkdir()
    for number, file in enumerate(one for place in places for one in _files(place)):
        (directory / f"{number:02}-{file.name}").write_text(_text(file), encoding="utf-8")


def _files(place: Path) -> list[Path]:
    return [one for one in sorted(place.iterdir()) if one.suffix in (".json", ".hcl")] if place.is_dir() else [place]


def _text(file: Path) -> str:
    content = file.read_bytes()
    encoding = {b"\xff\xfe": "utf-16", b"\xef\xbb": "utf-8-sig"}.get(content[:2], "utf-8")
    return content.decode("cp1252" if file.name == "cache.hcl" else encoding)


def ask_before(ports: tuple[int, int], require_alive: Callable[[], None] = lambda: None) -> Told:
    """Fills Consul and asks it. `ports`: of HTTP and DNS. `require_alive` raises if Consul has ended."""

    def started() -> Side | None:
        require_alive()
        try:
            return Side("Consul", ports)
        except Exception:  # it is not there yet
            return None

    side = wait_for("Consul's leader", started, PATIENCE_S, 0.5)
    _fill(side)
    wait_for("Consul's catalog", lambda: _is_complete(side), PATIENCE_S, 0.5)
    return Told([side.ask(one) for one in QUESTIONS], side._ids)


def answers_as_before(ports: tuple[int, int], before: Told) -> bool:
    """Prints the differences."""
    after = Side("coordd", ports)
    after._ids = before.ids
    same = [_is_same(after, step, answer) for step, answer in zip(QUESTIONS, before.answers, strict=True)]  # tells all
    return all(same)


def _is_same(after: Side, step: Step, before: Any) -> bool:
    """Once the agent has told the cluster of its services and their checks."""

    def found() -> list[Any]:
        return [
            one
            for one in differences(before, after.ask(step))
            if not is_accepted(step, one) and not ABOUT_CHECKS.fullmatch(str(one))
        ]

    try:
        wait_for("the same answer", lambda: not found(), PATIENCE_S / 9, 0.5)
    except ProcessError:
        print(step, *found(), sep="\n    ")
        return False
    return True


def _fill(side: Side) -> None:
    """What the team has in its cluster."""

    def put(path: str, body: Any, method: str = "PUT") -> None:
        answer = side.ask(Step(method, path, body, headers=MANAGEMENT))
        assert answer.status == 200, f"{path}: {answer}"

    for number, (name, rules) in enumerate(POLICIES.items(), 1):
        put("acl/policy", {"Name": name, "Rules": rules})
        put("acl/token", {"SecretID": f"{TOKEN}{number}", "Description": name, "Policies": [{"Name": name}]})
    put("kv/shop/limit?flags=3", b"10")
    put("kv/shop/binary", bytes(range(256)))
    service = {"ID": "o1", "Service": "outside", "Port": 443, "Weights": {"Passing": 5, "Warning": 1}}
    check = {"CheckID": "o", "Name": "o", "Status": "passing", "ServiceID": "o1"}
    put("catalog/register", {"Node": "partner", "Address": "192.0.2.7", "Service": service, "Check": check})
    put("query", {"Name": "outside", "Service": {"Service": "outside"}, "DNS": {"TTL": "7s"}}, "POST")
    put("agent/reload", None)


def _is_complete(side: Side) -> bool:
    """Whether all services of the files are there, and have been checked."""
    found = side.ask(Step("GET", "health/node/shop-1", headers=MANAGEMENT)).body
    states = {one["CheckID"]: one["Status"] for one in found} if isinstance(found, list) else {}
    return states.get("web-alive") == "passing" and states.get("disk") == "passing" and "redis-ttl" in states


def main(when: str, name: str) -> int:
    file, ports = Path(name), (8500, 8600)
    if when == "before":
        file.write_bytes(pickle.dumps(ask_before(ports)))
        return 0
    return 0 if answers_as_before(ports, pickle.loads(file.read_bytes())) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
