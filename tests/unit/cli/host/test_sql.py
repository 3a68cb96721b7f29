"""`coordctl sql` on the files of a running server, and on copies."""

import csv
import json
import re
import shutil
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from coordd.inspection import HIDDEN, HIDDEN_IN
from coordd.messages.command import AclBootstrap, AclPutToken, CreateSession
from coordd.state.machine import Machine
from tests.support import fork_server
from tests.support.cluster import ServerCluster
from tests.support.state.empty import open_state
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.processes

SECRET = "a-secret-that-nobody-sees"
DAY_MS = 86_400_000
SENSITIVE = re.compile("secret|sealed|password|token$|key$|config$|replies|^client$|^run$|^taken_from$|^refused$")
"""Names of columns that may hold a secret."""
TABLES_OF_KEYS = ("kv", "kv_delays", "restored_kv", "key_events", "copy_doubts", "kept_aside")
TABLES_OF_KEYS += ("key_versions", "restored_key_versions")
HARMLESS = {(table, "key") for table in (*TABLES_OF_KEYS, "key_expiries", "restored_key_expiries")} | {
    (table, "token") for table in ("locks", "lock_grants", "lost_locks")
}
"""These columns hold keys of the key/value store and fencing tokens, not secrets."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerCluster]:
    with ServerCluster(tmp_path_factory.mktemp("sql") / "cluster", 1) as cluster:
        cluster.bootstrap()
        with cluster.client(timeout=TIMEOUT_S) as client:
            for number in range(30):
                client.kv_put(f"k/{number:02}", b"v,\n")
            client.write(CreateSession("s1", "", ttl_ms=DAY_MS, node_checks=()))
            client.write(AclBootstrap("root", sha256(SECRET.encode()).digest()))
        with cluster.client(timeout=TIMEOUT_S, token=SECRET) as client:
            client.write(AclPutToken("other", sha256(b"another").digest()))
        wait_for(lambda: "other" in sql(cluster, "SELECT * FROM tokens"), "the last write in the file")
        yield cluster


def sql(cluster: ServerCluster, *arguments: str, status: int = 0, file: Path | None = None) -> str:
    words = ["sql", "--file", str(file or cluster.servers[0].data), *arguments]
    done = fork_server.run("coordctl", words, cluster.environment)
    assert done.returncode == status, done.stderr
    return done.stdout if status == 0 else done.stderr


def test_sql_reads_the_state_of_a_running_server(cluster: ServerCluster) -> None:
    tables = {row["name"]: row for row in json.loads(sql(cluster, "--output", "json"))}
    assert tables["kv"]["rows"] == 30
    assert "modify_index" in tables["kv"]["columns"]
    assert "s1" in sql(cluster, "SELECT s.id FROM sessions s WHERE NOT EXISTS (SELECT 1 FROM json_each(s.node_checks))")
    assert "CREATE TABLE kv " in sql(cluster, "--schema")
    assert "k/07" in sql(cluster, "SELECT key, version FROM kv WHERE key LIKE 'k/0%'")
    rows = list(csv.DictReader(sql(cluster, "SELECT key, value FROM kv ORDER BY key", "--csv").splitlines()))
    assert (len(rows), rows[3]) == (30, {"key": "k/03", "value": "v,\\n"})


def test_csv_cells_are_not_formulas(cluster: ServerCluster) -> None:
    cells = ("=HYPERLINK(1)", "+1+1", "@a", "-x", "-5", "+1.5", "a=b", "\uff1d1")
    query = "SELECT " + ", ".join(f"'{cell}' AS c{number}" for number, cell in enumerate(cells)) + ", -5 AS n"
    (row,) = list(csv.reader(sql(cluster, query, "--csv").splitlines()))[1:]
    assert row == ["'=HYPERLINK(1)", "'+1+1", "'@a", "'-x", "-5", "+1.5", "a=b", "'\uff1d1", "-5"]


def test_table_keeps_the_order_of_the_query(cluster: ServerCluster) -> None:
    query = "SELECT 1 AS n, 'passing' AS status UNION ALL SELECT 2, 'critical' ORDER BY n"
    assert sql(cluster, query).split() == ["N", "STATUS", "1", "passing", "2", "critical"]


def test_csv_keeps_all_digits(cluster: ServerCluster) -> None:
    assert sql(cluster, "SELECT 1767225600.25 AS a, 2.0 AS b", "--csv") == "a,b\n1767225600.25,2\n"


def test_sql_reads_the_log_of_a_running_server(cluster: ServerCluster) -> None:
    rows = json.loads(sql(cluster, "--log", "SELECT * FROM log WHERE kind = 'KvPut'", "--output", "json"))
    assert len({row["text"] for row in rows}) == 30  # distinct, since a write may be retried
    assert "key='k/00'" in rows[0]["text"]


def test_copy_in_a_read_only_directory(cluster: ServerCluster, tmp_path: Path) -> None:
    server = cluster.servers[0]
    (state,) = server.data.glob("state-*.db")
    with cluster.client(token=SECRET, timeout=TIMEOUT_S) as client:
        client.write(CreateSession("late", "", ttl_ms=DAY_MS, node_checks=()))
    wait_for(lambda: "late" in sql(cluster, "SELECT id FROM sessions", file=state), "the write in the file")
    server.pause()  # or a checkpoint might run between the two copies
    try:
        for name in (state.name, f"{state.name}-wal"):
            shutil.copyfile(server.data / name, tmp_path / name)
    finally:
        server.resume()
    Machine.open(str(tmp_path / state.name)).close()  # checkpoints the write-ahead log, and removes it
    tmp_path.chmod(0o500)
    assert "late" in sql(cluster, "SELECT id FROM sessions", file=tmp_path / state.name)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT secret_sha256 FROM tokens",
        "SELECT * FROM tokens",
        "SELECT hex(secret_sha256) FROM (SELECT * FROM tokens)",
        "WITH t AS (SELECT secret_sha256 AS s FROM tokens) SELECT group_concat(s) FROM t",
        "WITH log AS (SELECT secret_sha256 AS s FROM tokens) SELECT s FROM log",
        "SELECT max(client) FROM clients",
    ],
)
def test_secrets_are_null(cluster: ServerCluster, query: str) -> None:
    shown = sql(cluster, query, "--output", "json")
    assert sha256(SECRET.encode()).hexdigest() not in shown.lower()
    assert not re.search(r"\d{15}", shown), "identity of a client"
    assert "null" in shown or '""' in shown


def test_secrets_are_not_in_the_log(cluster: ServerCluster) -> None:
    assert json.loads(sql(cluster, "--log", "SELECT DISTINCT data FROM entries", "--output", "json")) == [
        {"data": None}
    ]
    named_like_the_view = "WITH log AS (SELECT data FROM entries) SELECT DISTINCT data FROM log"
    assert json.loads(sql(cluster, "--log", named_like_the_view, "--output", "json")) == [{"data": None}]
    assert {row["name"] for row in json.loads(sql(cluster, "--log", "--output", "json"))} >= {"log", "entries"}
    shown = sql(cluster, "--log", "SELECT * FROM log", "--output", "json")
    assert "AclBootstrap" in shown
    assert sha256(SECRET.encode()).hexdigest()[:16] not in shown
    assert not re.search(r"\d{15}", shown), "identity of a client"


def test_every_column_that_may_hold_a_secret_is_classified() -> None:
    machine = open_state()
    names = {
        (table.name, column)
        for table in machine._rows.tables
        for _, column, *_ in machine._connection.execute(f"PRAGMA table_info({table.name})")
    }
    machine.close()
    unclassified = {
        (table, column)
        for table, column in names
        if SENSITIVE.search(column) and column not in HIDDEN and (table, column) not in HIDDEN_IN | HARMLESS
    }
    assert not unclassified


@pytest.mark.parametrize(
    "query",
    [
        "DELETE FROM kv",
        "ATTACH '/etc/passwd' AS other",
        "PRAGMA writable_schema = 1",
        "CREATE TEMP VIEW log AS SELECT * FROM tokens",
        "SELECT * FROM nothing",
        "SELECT 1; SELECT 2",
        "nonsense",
        " ",
    ],
)
def test_anything_but_a_select_is_refused(cluster: ServerCluster, query: str) -> None:
    assert "coordctl: " in sql(cluster, query, status=1)


def test_time_and_rows_are_limited(cluster: ServerCluster) -> None:
    endless = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT "
    assert "longer than 0.2 s" in sql(cluster, f"{endless} count(*) FROM n", "--within", "200ms", status=124)
    assert len(json.loads(sql(cluster, f"{endless} x FROM n", "--rows", "5", "--output", "json"))) == 5
    assert "incomplete" in sql(cluster, f"{endless} x FROM n", status=1)
    assert len(sql(cluster, f"{endless} x FROM n LIMIT 2500", "--csv").splitlines()) == 1 + 2500
    assert len(json.loads(sql(cluster, f"{endless} x FROM n LIMIT 1000", "--output", "json"))) == 1000


def test_missing_or_invalid_file_is_reported(cluster: ServerCluster, tmp_path: Path) -> None:
    assert str(tmp_path) in sql(cluster, "SELECT 1", file=tmp_path, status=3)
    assert str(tmp_path) in sql(cluster, "--log", "SELECT 1", file=tmp_path, status=3)
    (tmp_path / "raft.db").write_text("something else, and long enough to be looked at" * 100)
    assert "is not a readable server database" in sql(cluster, "--log", "SELECT 1", file=tmp_path, status=2)
