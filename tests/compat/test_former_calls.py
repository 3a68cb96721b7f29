"""The aliases of internal names resolve, and calls of earlier releases still work."""

import inspect
import sqlite3
import subprocess
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import msgspec
import pytest

from coordd import aliases
from coordd.state.file import free_pages
from coordd.storage import vacuum
from coordd_agent.httpserver import tls
from coordd_agent.services.persistence import Persistence
from coordd_cli.consul import snapshot_file

pytestmark = pytest.mark.slow


def test_moved_names_resolve() -> None:
    for module, names in aliases.MOVED.items():
        assert not hasattr(import_module(module), "no_such_name")
        for former, current in names.items():
            assert resolve_name(f"{module}:{former}") is resolve_name(current)


def test_defaults_belong_to_the_arguments_that_they_name() -> None:
    for module, functions in aliases.DEFAULTS.items():
        for path, defaults in functions.items():
            parameters = inspect.signature(resolve_name(f"{module}:{path}")).parameters.values()
            names = list(defaults(import_module(module)))
            assert [p.name for p in parameters if p.default is not p.empty][: len(names)] == names


@pytest.mark.parametrize(
    "program",
    [
        "from coordd_agent.services.text_cache import cached_if_short",
        "from coordd_cli.watching.visibility import classify",
        "import sys, coordd_cli.main; assert 'coordd_cli.program' not in sys.modules",
    ],
)
def test_aliases_work_in_a_first_import_and_are_lazy(program: str) -> None:
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_node_id_is_created_once(tmp_path: Path) -> None:
    with closing(Persistence(tmp_path)) as persistence:
        assert persistence.node_id() == persistence.node_id() == persistence.identity(with_token=False).node_id != ""


def test_snapshot_records_are_read_from_bytes() -> None:
    content = msgspec.msgpack.encode({"LastIndex": 1}) + b"\x02" + msgspec.msgpack.encode({"Key": "a"})
    assert list(snapshot_file.records(content)) == [(2, {"Key": "a"})]


def test_missing_certificate_has_no_expiry(tmp_path: Path) -> None:
    assert tls.expiry_of(tls.TlsSettings(cert_file=tmp_path / "cert", key_file=tmp_path / "key")) is None


def test_pages_are_released_without_a_time_slice(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "db", isolation_level=None)) as connection:
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        for release in (vacuum.run, lambda connection: free_pages.release(connection, 1 << 20)):
            connection.executescript("CREATE TABLE t AS SELECT zeroblob(20000); DROP TABLE t")
            release(connection)
            assert connection.execute("PRAGMA freelist_count").fetchone() == (0,)


def test_former_names_refer_to_the_same_objects_in_a_new_process() -> None:
    program = """
import coordd.client.over_http, coordd.client.with_tasks.kept as kept
from coordd.client import with_threads
from coordd.client.with_threads import kept as blocking
from coordd.pause import Pause
import coordd.backoff, coordd.client.http_client

assert coordd.client.over_http is coordd.client.http_client
assert coordd.client.runs is coordd.client.recipes.runs
assert kept.AsyncService is coordd.client.AsyncService
assert with_threads.lock.Lock is coordd.client.Lock
assert blocking.Service is coordd.client.Service
assert Pause is coordd.backoff.Backoff
assert 1 <= Pause(least=2, most=8).spread() <= 2
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_package_can_be_imported_again_after_it_was_unloaded() -> None:
    program = """
import sys, coordd.backoff
for name in [name for name in sys.modules if name.split(".")[0] == "coordd"]:
    del sys.modules[name]
from coordd.pause import Pause
assert Pause(least=2, most=8)
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)


def test_unknown_module_below_a_former_package_is_not_found() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"\.nothing"):
        import_module("coordd.client.with_tasks.nothing")


def test_argument_given_under_both_names_is_refused() -> None:
    from coordd.backoff import Backoff

    with pytest.raises(TypeError, match="got both 'maximum' and its alias 'most'"):
        Backoff(1, most=2, maximum=3)
