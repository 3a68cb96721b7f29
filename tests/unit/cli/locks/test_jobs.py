"""What `coordctl jobs` and `coordctl status` show of the keys below `.jobs/`."""

import json
import time
from itertools import batched
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordd.access.sealing import hash_of
from coordd.limits import KV_VALUE
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, CreateSession, KvPut, Step, Transaction
from coordd.messages.jobs import JobStatus
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

PAST, FUTURE = 1_700_000_000.0, 4_000_000_000.0
MALFORMED = (b"", b"\xff", b"[]", b"{}", b'{"due": 1e300}', b'{"due": "x"}', b'{"a":' + b"[" * 500_000)


def job(name: str, due: float = PAST, session: str | None = None, **fields: Any) -> KvPut:
    return KvPut(f".jobs/{name}", msgspec.json.encode(JobStatus("every 5 s", due, **fields)), acquire=session)


def states(cli: Cli, *prefix: str) -> dict[str, str]:
    return {row["name"]: row["state"] for row in json.loads(cli.stdout("jobs", *prefix, "-o", "json"))}


def status_rows(cli: Cli) -> list[tuple[str, str]]:
    items = json.loads(cli.run("status", "-o", "json").stdout)["items"]
    return [(item["level"], item["name"]) for item in items if item["subkind"] == "job"]


def test_each_state_is_listed_and_only_overdue_jobs_are_problems(cli: Cli, server: SmallCluster) -> None:
    server.seed(CreateSession("s", "", ttl_ms=600_000, node_checks=()))
    for command in (
        job("a/done", FUTURE),
        job("a/first", session="s", attempts=1, period_end=FUTURE),
        job("b/failed", time.time(), attempts=2),
        job("b/idle"),
        job("b/overrun", session="s", attempts=1, period_end=PAST),
        job("b/retry", session="s", attempts=2, period_end=FUTURE),
    ):
        server.seed(command)
    overdue = ["b/idle", "b/overrun", "b/retry"]
    assert states(cli, "a/") == {"a/done": "ok", "a/first": "running"}
    assert states(cli, "b/") == {"b/failed": "retrying"} | dict.fromkeys(overdue, "overdue")
    assert status_rows(cli) == [("problem", name) for name in overdue]


def test_tables_escape_and_shorten_an_error(cli: Cli, server: SmallCluster) -> None:
    server.seed(job("a b", attempts=1, error="\x1b[2J\n" + "x" * 400_000))
    for table in (cli.stdout("jobs"), status := cli.stdout("status", status=12)):
        assert "\\x1b[2J\\nxxx" in table
        assert len(table) < 5_000
    (row,) = (line for line in status.splitlines() if "overdue" in line)
    assert row.split()[:4] == ["problem", "job", "a", "b"]
    assert row.endswith("`coordctl kv delete '.jobs/a b'`")


def test_table_omits_an_error_from_before_the_last_success(cli: Cli, server: SmallCluster) -> None:
    server.seed(job("a", FUTURE, error="disk full"))
    assert ("disk full" in cli.stdout("jobs"), "disk full" in cli.stdout("jobs", "-o", "json")) == (False, True)


def test_malformed_keys_hide_no_job(cli: Cli, server: SmallCluster) -> None:
    names = [f"a/{number}" for number in range(len(MALFORMED))]
    for name, value in zip(names, MALFORMED, strict=True):
        server.seed(KvPut(f".jobs/{name}", value))
    server.seed(job("z/late"))
    assert states(cli) == dict.fromkeys(names, "unreadable") | {"z/late": "overdue"}
    assert status_rows(cli) == [("problem", "z/late"), *(("note", name) for name in names)]


def test_huge_values_of_one_team_hide_no_job_of_another(cli: Cli, server: SmallCluster) -> None:
    for number in range(40):
        server.seed(KvPut(f".jobs/m/{number}", bytes(KV_VALUE.size)))
    for name in ("a/late", "m0", "z/late"):
        server.seed(job(name))
    rows = [row for row in status_rows(cli) if row[0] != "note"]
    assert rows == [("problem", "a/late"), ("problem", "m0"), ("problem", "z/late"), ("unknown", "m/")]
    assert len(states(cli)) == 43


def test_ten_thousand_jobs_of_one_team_are_all_checked(cli: Cli, server: SmallCluster) -> None:
    for numbers in batched(range(10_000), 100, strict=True):
        server.seed(Transaction(tuple(Step(None, job(f"a/{number}", FUTURE, error="x" * 400)) for number in numbers)))
    server.seed(job("a/late"))
    assert status_rows(cli) == [("problem", "a/late")]
    assert len(states(cli)) == 10_001


def test_partial_list_says_so_and_a_hidden_one_is_denied(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    for name in ("pay/late", "shop/late"):
        server.seed(job(name))
    server.seed(AclSetPolicy("p", "p", json.dumps({"key_prefix": {".jobs/shop/": "read"}})))
    server.seed(AclSetToken("t", hash_of("secret"), grants=Grants(("p",))))
    server.seed(AclBootstrap("root", hash_of("root")))
    (tmp_path / "token").write_text("secret")
    shop = Cli(cli.environment, [*cli.options, "--token-file", str(tmp_path / "token")])
    assert states(shop) == {"shop/late": "overdue"}
    assert "filtered by ACLs" in shop("jobs")
    assert "filtered" not in shop("jobs", "shop/")
    shop("jobs", "pay/", status=4)
    assert status_rows(shop) == [("problem", "shop/late"), ("note", "")]
