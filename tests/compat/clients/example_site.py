"""The example site of `tests/compat/consul_fixtures`: its data, and the queries compared before and after a
migration.

    python -m tests.compat.clients.example_site before|after FILE

Both use Consul's default ports. `before` fills Consul and saves its responses in FILE. `after` exits with 1 if
coordd's responses differ.
"""

import pickle
import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from tests.compat.differential.accepted import is_accepted
from tests.compat.differential.differences import differences
from tests.compat.differential.side import Answer, Side
from tests.compat.differential.steps import Step
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["MANAGEMENT", "TEAM", "Baseline", "answers_as_before", "ask_before", "copy_for_consul"]

TEAM = Path(__file__).parents[1] / "consul_fixtures"
"""Its subdirectories `consul.d` and `services` hold Consul's configuration."""
MANAGEMENT = (("X-Consul-Token", "b3a1f0c2-5d64-4e0f-9c4e-2f1a7d9e6b10"),)
TOKEN = "6f2a1c55-0d3e-4f6b-8a67-90f4f5a1c00"
POLICIES = {
    "agent": 'node "shop-1" { policy = "write" } service_prefix "" { policy = "read" }',
    "default": 'service_prefix "" { policy = "write" } node_prefix "" { policy = "write" } key_prefix "shop/" { policy = "read" }',
    "redis": 'service "redis" { policy = "write" }',
}

ABOUT_CHECKS = re.compile(r".*\.(Interval|Timeout|Type|Output): Consul (nothing|''), .*")
"""Consul after 1.8 reports more fields of a check, and coordd reports the exit code of a script without output."""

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


class Baseline(NamedTuple):
    answers: list[Answer]
    ids: dict[str, str]
    """The placeholders of generated ids, which the migration must preserve."""


def copy_for_consul(sources: Iterable[Path], directory: Path) -> None:
    """Copy configuration files and directories in order, without the byte order marks that Consul refuses."""
    directory.mkdir()
    for number, file in enumerate(path for source in sources for path in _files(source)):
        (directory / f"{number:02}-{file.name}").write_text(file.read_bytes().decode("utf-8-sig"), encoding="utf-8")


def _files(source: Path) -> list[Path]:
    return (
        [file for file in sorted(source.iterdir()) if file.suffix in (".json", ".hcl")] if source.is_dir() else [source]
    )


def ask_before(ports: tuple[int, int], require_alive: Callable[[], None] = lambda: None) -> Baseline:
    """Fill Consul and record its responses. `ports` are HTTP's and DNS's. `require_alive` raises if Consul has exited."""

    def started() -> Side | None:
        require_alive()
        try:
            return Side("Consul", ports)
        except Exception:  # Consul is still starting
            return None

    side = wait_for(started, "Consul's leader")
    _fill(side)
    wait_for(lambda: _is_complete(side), "Consul's catalog")
    return Baseline([side.ask(step) for step in QUESTIONS], side._ids)


def answers_as_before(ports: tuple[int, int], before: Baseline) -> bool:
    """Return whether coordd gives the same responses, and print all differences."""
    after = Side("coordd", ports)
    after._ids = before.ids
    same = [_is_same(after, step, answer) for step, answer in zip(QUESTIONS, before.answers, strict=True)]
    return all(same)


def _is_same(after: Side, step: Step, before: Any) -> bool:
    """Compare one response, allowing time for the agent's anti-entropy."""

    def remaining() -> list[Any]:
        return [
            difference
            for difference in differences(before, after.ask(step))
            if not is_accepted(step, difference) and not ABOUT_CHECKS.fullmatch(str(difference))
        ]

    try:
        wait_for(lambda: not remaining(), timeout_s=TIMEOUT_S / 6)
    except AssertionError:
        print(step, *remaining(), sep="\n    ")
        return False
    return True


def _fill(side: Side) -> None:
    """Create the site's policies, tokens, keys, external service and prepared query."""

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
    """Return whether all services of the files are registered and have been checked."""
    remaining = side.ask(Step("GET", "health/node/shop-1", headers=MANAGEMENT)).body
    states = {check["CheckID"]: check["Status"] for check in remaining} if isinstance(remaining, list) else {}
    return states.get("web-alive") == "passing" and states.get("disk") == "passing" and "redis-ttl" in states


def main(when: str, name: str) -> int:
    file, ports = Path(name), (8500, 8600)
    if when == "before":
        file.write_bytes(pickle.dumps(ask_before(ports)))
        return 0
    return 0 if answers_as_before(ports, pickle.loads(file.read_bytes())) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
