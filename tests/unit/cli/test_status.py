"""The rows and the exit code of `coordctl status` for each reply of a cluster."""

from itertools import combinations
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from coordd.errors import CoorddError, DeniedError, InvalidError, NoLeaderError
from coordd.messages import drain, reasons
from coordd.messages.client import ClusterHealth, GroupHealth, Info, ReadResult, ServerInfo, Servers
from coordd.messages.command import CheckDefinition
from coordd.messages.jobs import JobStatus
from coordd.messages.key_quotas import KeyQuota, KeyQuotas
from coordd.messages.keyspace import KvPair
from coordd.messages.largest_prefixes import LargestPrefixes
from coordd.messages.node_check import AGENT_STOPPED, CONFLICT_CHECK, PROBLEM_CHECK, REFUSED_CHECK
from coordd.messages.query import Checks, KvPairs, ServiceNames
from coordd.messages.results import CheckInfo, LoopbackUse, Trouble, Troubles
from coordd.messages.status import MAX_ROWS, JobScan, Replies, ServerReplies, diagnose
from coordd.types import ServerId
from coordd_cli.members.status import exit_code

NOW = 1_000_000.0
FAILED, DENIED = NoLeaderError("timed out"), DeniedError("denied")
HEALTH = ClusterHealth(healthy=True, failure_tolerance=1, servers=())


def unhealthy(nodes: tuple[Trouble, ...] = (), services: tuple[Trouble, ...] = ()) -> ReadResult:
    return ReadResult(1, ServiceNames((), Troubles(nodes, services)))


def marks(*checks: CheckDefinition) -> ReadResult:
    return ReadResult(1, Checks(tuple(CheckInfo("h1", check, "", (), 1, 1) for check in checks)))


def cluster(*, leader: str = "a", status_of_c: str = "passing", down: str = "", **figures: Any) -> Replies:
    servers = tuple(
        ServerInfo(
            ServerId(f"{name}#1"), "", "", name, True, name == leader, status=status_of_c if name == "c" else "passing"
        )
        for name in "abc"
    )
    listed = Servers("id", "dc1", servers)
    shared = {"backup_age_seconds": 660, "has_backup": True}
    own = [
        ServerReplies(server, FAILED, FAILED)
        if server.public_key in down
        else ServerReplies(server, listed, Info({"server": server.id} | shared | (figures if server.leader else {})))
        for server in servers
    ]
    return Replies(listed, own, HEALTH if leader else FAILED, unhealthy(), marks())


def node(status: str, reason: str = "") -> Replies:
    return cluster()._replace(unhealthy=unhealthy(nodes=(Trouble("h1", status, reason),)))


def service(status: str, serving: int) -> Replies:
    return cluster()._replace(unhealthy=unhealthy(services=(Trouble("web", status, "", serving, 2),)))


def marked(check_id: str, kind: str = "agent") -> Replies:
    return cluster()._replace(marks=marks(CheckDefinition(check_id, "", "passing", output="text", type=kind)))


def job_page(*names: str, session: str = "", following: str = "", **fields: Any) -> ReadResult:
    value = msgspec.json.encode(JobStatus("every 5 s", NOW - 600, **fields))
    pairs = tuple(KvPair(f".jobs/{name}", value, 0, 1, 1, 0, 1, session) for name in names)
    return ReadResult(1, KvPairs(pairs, following))


def with_jobs(*pages: ReadResult | CoorddError) -> Replies:
    scan = JobScan(NOW)
    for page in pages:
        scan.add(page)
    assert scan.query is None
    return cluster()._replace(jobs=scan)


def quota(used_mib: float) -> Replies:
    return cluster()._replace(
        quotas=ReadResult(1, KeyQuotas((KeyQuota("shop/", 10 << 20, int(used_mib * 2**20), False),)))
    )


CASES = {
    "quota with room": (quota(8.9), 0, ""),
    "nearly full quota": (quota(9), 12, "problem cluster shop/"),
    "unreadable quotas": (cluster()._replace(quotas=FAILED), 4, "unknown cluster"),
    "quotas on a server of 0.10": (
        cluster()._replace(quotas=InvalidError("unknown", reason=reasons.UNREADABLE_REQUEST)),
        0,
        "note cluster",
    ),
    "no jobs": (with_jobs(job_page()), 0, ""),
    "overdue job": (with_jobs(job_page("a")), 12, "problem service a"),
    "job without a name": (with_jobs(job_page("")), 12, "problem service"),
    "hidden jobs": (with_jobs(replace(job_page(), filtered=True)), 0, "note service"),
    "denied jobs": (with_jobs(DENIED), 0, "note service"),
    "hidden jobs and services": (
        with_jobs(DENIED)._replace(unhealthy=replace(unhealthy(), filtered=True)),
        4,
        "unknown service, note service",
    ),
    "outdated jobs": (with_jobs(replace(job_page("a"), age_ms=590_000)), 4, "unknown cluster"),
    "failed second page of jobs": (
        with_jobs(job_page("a", following=".jobs/a"), FAILED),
        12,
        "problem service a, unknown service",
    ),
    "endless jobs": (with_jobs(*(job_page(following=f".jobs/{n}") for n in range(48))), 4, "unknown service"),
    "healthy": (cluster(), 0, ""),
    "momentarily unhealthy": (cluster()._replace(health=replace(HEALTH, healthy=False)), 0, ""),
    "advice": (cluster()._replace(health=replace(HEALTH, advice=("add a voter",))), 0, "note cluster"),
    "dead server": (cluster(status_of_c="critical", down="c"), 12, "problem server c"),
    "status not read yet": (cluster(status_of_c=""), 4, "unknown server c"),
    "lagging server": (cluster(status_of_c="warning"), 12, "problem server c"),
    "server behind a firewall": (cluster(down="c"), 4, "unknown server c"),
    "full disk": (cluster(disk_full=True), 12, "problem server a"),
    "no quorum": (cluster(leader="", down="bc"), 5, "problem cluster, problem server b, problem server c"),
    "group without a leader": (
        cluster()._replace(health=replace(HEALTH, groups=(GroupHealth("g", "", (), 0),))),
        12,
        "problem cluster g",
    ),
    "failed node": (node("critical"), 12, "problem node h1"),
    "node with a warning": (node("warning"), 12, "problem node h1"),
    "node in maintenance": (node("maintenance"), 0, "note node h1"),
    "stopped agent": (node("maintenance", AGENT_STOPPED), 12, "problem node h1"),
    "drained and stopped": (
        node("maintenance", AGENT_STOPPED)._replace(marks=marks(drain.record("", "new disk"))),
        0,
        "note node h1",
    ),
    "drained with its agent's last problem": (
        node("maintenance", AGENT_STOPPED)._replace(
            marks=marks(drain.record("", "new disk"), CheckDefinition(PROBLEM_CHECK, "", "passing", type="agent"))
        ),
        0,
        "note node h1, note agent h1",
    ),
    "service down": (service("critical", 0), 12, "problem service web"),
    "service degraded": (service("warning", 1), 12, "problem service web"),
    "instance in maintenance": (service("maintenance", 1), 0, "note service web"),
    "all instances in maintenance": (service("maintenance", 0), 12, "problem service web"),
    "loopback address": (
        cluster()._replace(
            unhealthy=ReadResult(1, ServiceNames((), Troubles(loopback=(LoopbackUse("web", "h1", "::1", 2),))))
        ),
        0,
        "note service web",
    ),
    **{check: (marked(check), 12, "problem agent h1") for check in (PROBLEM_CHECK, CONFLICT_CHECK, REFUSED_CHECK)},
    "a user's check with that id": (marked(PROBLEM_CHECK, "ttl"), 0, ""),
    "local agent": (cluster()._replace(local_node="h2", local_problem="text"), 12, "problem agent h2"),
    "local and published": (
        marked(PROBLEM_CHECK)._replace(local_node="h1", local_problem="text"),
        12,
        "problem agent h1",
    ),
}


@pytest.mark.parametrize(("replies", "code", "rows"), CASES.values(), ids=CASES)
def test_rows_and_exit_code(replies: Replies, code: int, rows: str) -> None:
    status = diagnose(replies, NOW)
    shown = [f"{item.level} {item.kind} {item.name}".strip() for item in status.items if item.kind != "backup"]
    assert (exit_code(status), ", ".join(shown)) == (code, rows)


@pytest.mark.parametrize(
    ("hours", "exists", "level", "age"),
    [
        (25, True, "note", 90_000),
        (27, True, "problem", 97_200),
        (25, False, "note", None),
        (27, False, "problem", None),
    ],
)
def test_backup_is_overdue_after_26_hours(hours: int, exists: bool, level: str, age: int | None) -> None:
    status = diagnose(cluster(backup_age_seconds=hours * 3600, has_backup=exists), NOW)
    assert ([item.level for item in status.items], status.backup_age_seconds) == ([level], age)


def test_failed_filtered_or_outdated_reads_never_give_0() -> None:
    whole = cluster()
    defects: list[dict[str, Any]] = [{"servers": ()}]
    for error in (FAILED, DENIED):
        defects += [{field: error} for field in ("health", "unhealthy", "marks")]
        defects += [{"servers": [own._replace(info=error) for own in whole.servers]}]
        defects += [{"servers": [whole.servers[0]._replace(info=error), *whole.servers[1:]]}]
    for field in ("unhealthy", "marks"):
        for change in ({"filtered": True}, {"age_ms": 6_000}, {"age_ms": -1}):
            defects += [{field: replace(getattr(whole, field), **change)}]
    for first, second in combinations([{}, *defects], 2):
        assert exit_code(diagnose(whole._replace(**first | second), NOW)) == 4, (first, second)


def test_no_server_gives_5_and_the_local_problem() -> None:
    status = diagnose(Replies(FAILED, (), FAILED, FAILED, FAILED, "h1", "has not joined"), NOW)
    assert exit_code(status) == 5
    assert [item.name for item in status.items if item.level == "problem"] == ["", "h1"]


def test_unknown_token_is_an_error() -> None:
    with pytest.raises(DeniedError):
        diagnose(cluster()._replace(marks=DeniedError("unknown", reason=reasons.UNKNOWN_TOKEN)), NOW)


def test_notes_never_displace_a_problem() -> None:
    nodes = (*(Trouble(f"a{number}", "maintenance") for number in range(MAX_ROWS)), Trouble("z", "critical"))
    status = diagnose(cluster()._replace(unhealthy=unhealthy(nodes)), NOW)
    assert (status.omitted, status.limited(10).omitted, status.limited(10).items[0].name) == (1, MAX_ROWS - 9, "z")


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"error": "from an earlier period"}, "no attempt was recorded, so check the job's processes and their logs"),
        ({"attempts": 1, "error": "OSError: `x`"}, "OSError: 'x'"),
        (
            {"attempts": 2, "error": "earlier", "started_at": NOW},
            "its last attempt on h1:7 was interrupted, or could not write the job's key",
        ),
        ({"attempts": 2, "session": "s"}, "running on h1:7"),
    ],
)
def test_overdue_job_has_its_cause_and_the_command_that_retires_it(fields: dict[str, Any], cause: str) -> None:
    row = diagnose(with_jobs(job_page("a", process="h1:7", **fields)), NOW).items[0]
    assert row.text == f"overdue for 10 min: {cause}; if the job is retired, run `coordctl kv delete .jobs/a`"


def test_jobs_never_displace_a_service() -> None:
    replies = service("maintenance", 1)._replace(jobs=with_jobs(job_page(*map(str, range(MAX_ROWS + 1)))).jobs)
    status = diagnose(replies, NOW).limited(10)
    assert (status.omitted, status.items[10].name) == (MAX_ROWS - 9, "web")


@pytest.mark.parametrize(
    ("replies", "kinds", "code"),
    [
        (service("warning", 1), ["cluster", "server", "backup"], 0),
        (service("warning", 1), ["server", "service"], 12),
        (with_jobs(job_page("a")), ["service"], 0),
        (with_jobs(job_page("a")), ["job"], 12),
        (with_jobs(DENIED), ["job"], 4),
        (with_jobs(replace(job_page(), filtered=True)), ["job", "server"], 4),
        (with_jobs(DENIED), ["service"], 0),
        (CASES["quotas on a server of 0.10"][0], ["quota"], 4),
        (quota(10), ["cluster"], 0),
        (quota(10), ["quota"], 12),
        (cluster(leader="", down="bc"), ["backup"], 5),
        (cluster()._replace(unhealthy=FAILED), ["node"], 4),
        (cluster()._replace(unhealthy=FAILED), ["server"], 0),
        (cluster()._replace(marks=replace(marks(), filtered=True)), ["agent"], 4),
        (cluster()._replace(unhealthy=replace(unhealthy(), age_ms=6_000)), ["service"], 4),
        (cluster()._replace(health=DENIED), ["cluster"], 4),
        (cluster()._replace(health=DENIED), ["quota"], 4),
        (cluster()._replace(health=DENIED), ["service"], 0),
    ],
)
def test_kinds_hide_other_problems_but_not_their_own_gaps(replies: Replies, kinds: list[str], code: int) -> None:
    assert exit_code(diagnose(replies, NOW, kinds)) == code


def test_kinds_are_chosen_before_rows_are_omitted() -> None:
    nodes = tuple(Trouble(f"h{number}", "critical") for number in range(MAX_ROWS + 1))
    assert diagnose(cluster()._replace(unhealthy=unhealthy(nodes)), NOW, ["server"]).omitted == 0


def test_full_disk_names_the_largest_prefixes() -> None:
    largest = ReadResult(1, LargestPrefixes((("`shop`/", 3 << 20), ("", 1 << 19))))
    disk, clock = diagnose(cluster(disk_full=True, clock_ahead_seconds=9)._replace(largest=largest), NOW).items[:2]
    assert disk.text.endswith("prefixes of keys: 'shop'/ (3.0 MiB), keys without a prefix (0.5 MiB)")
    assert "prefixes" not in clock.text
