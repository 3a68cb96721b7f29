"""Unmodified etcd clients: `etcdctl`, and the Python clients `etcd3` and `etcd3gw` with their own test suites."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import run_pytest, suite_environment
from tests.support.packages import debian_program, environment, source
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

__all__ = ["run_etcd3", "run_etcd3gw", "run_etcdctl"]

ETCD3, ETCD3GW = "0.12.0", "2.8.0"


COMMANDS = (
    ("put app/limit 10", "OK"),
    ("get app/limit --print-value-only", "10"),
    ("put app/limit 11 --prev-kv", "10"),
    ("get app/ --prefix --keys-only", "app/limit"),
    ("del app/limit --prev-kv", "11"),
    ("lease grant 60 --hex", "granted with TTL(60s)"),
    ("lease list", "found 1 leases"),
    ("member list", "started"),
    ("endpoint health", "is healthy"),
    ("endpoint status", "true"),
    ("endpoint hashkv", ","),
    ("alarm list", ""),
    ("alarm disarm", ""),
    ("defrag", "Finished defragmenting"),
    ("snapshot save {directory}/state.snap", "Snapshot saved"),
    ("lock job echo held", "held"),
    ("check perf --load=s", "writes/s"),
    ("role add root", "created"),
    ("user add root:secret", "created"),
    ("user grant-role root root", "granted"),
    ("role add web", "created"),
    ("role grant-permission web --prefix=true readwrite app/", "updated"),
    ("user add ann:hers", "created"),
    ("user grant-role ann web", "granted"),
    ("user get ann --detail", "(prefix app/)"),
    ("auth enable", "Authentication Enabled"),
    ("--user ann:hers put app/a 1", "OK"),
    ("--user ann:hers put other 1", "permission denied"),
    ("--user ann:wrong get app/a", "authentication failed"),
    ("get app/a", "user name is empty"),
    ("--user root:secret user list", "ann"),
    ("--user root:secret user delete ann", "deleted"),
    ("--user root:secret role delete web", "deleted"),
    ("--user root:secret auth disable", "Authentication Disabled"),
    ("get app/a --print-value-only", "1"),
)
"""Each command, with a part of its expected output."""
REFUSALS = {"permission denied", "authentication failed", "user name is empty"}
"""The expected outputs of the commands that must fail. All others must exit with 0."""

KNOWN = {
    # These also fail against etcd, with today's versions of the client's dependencies.
    "etcd3": "test_get_key test_get_random_key test_get_have_cluster_revision test_put_key test_put_has_cluster_revision"
    " test_put_has_prev_kv test_put_if_not_exists test_lock_acquire test_lock_contended test_lock_double_acquire_release"
    " test_lock_acquire_none test_member_list test_user_pwd_auth"
    # These need three etcd members, or one on the default port.
    " serializable TestAlarms test_compact"
    # A new store does not start at revision 1, and a snapshot is in coordd's format.
    " test_watch_key_with_revision_compacted test_snapshot",
}


@contextmanager
def _served() -> Iterator[tuple[int, Dev]]:
    (port,) = own_ports(1)
    with Dev("--etcd-port", str(port), environment=suite_environment()) as dev:
        yield port, dev


def run_etcdctl() -> bool:
    program = debian_program("etcdctl", package="etcd-client")
    with _served() as (port, dev):
        wrong = [words for words, part in COMMANDS if not _prints(program, port, words, part, dev.directory)]
    return not wrong


def _prints(program: os.PathLike[str], port: int, words: str, part: str, directory: str) -> bool:
    command = [program, "--endpoints", f"127.0.0.1:{port}", *words.format(directory=directory).split()]
    variables = {**os.environ, "ETCDCTL_API": "3"}
    done = subprocess.run(
        command,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=2 * TIMEOUT_S,
        check=False,
    )
    # `check perf` exits with 1 on a slow machine.
    has_expected_status = bool(done.returncode) == (part in REFUSALS) or words.startswith("check perf")
    if has_expected_status and part in done.stdout:
        return True
    print(f"etcdctl {words}: exit status {done.returncode}, output {done.stdout[-500:]!r}, expected {part!r}")
    return False


def run_etcd3() -> bool:
    python = environment(
        "etcd3", f"etcd3=={ETCD3}", "protobuf<3.21", "pytest", "pytest-timeout", "hypothesis", "mock", "setuptools<81"
    )
    directory = source(python, "etcd3", ETCD3)
    left_out = " and ".join(f"not {name}" for name in KNOWN["etcd3"].split())
    path = f"{debian_program('etcdctl', package='etcd-client').parent}:{os.environ['PATH']}"
    with _served() as (port, _):
        settings = {"PYTHON_ETCD_HTTP_URL": f"http://127.0.0.1:{port}", "TEST_ETCD_VERSION": "v3.4.0", "PATH": path}
        return run_pytest(python, directory, ["-c", "/dev/null", "--rootdir", ".", "tests", "-k", left_out], **settings)


def run_etcd3gw() -> bool:
    python = environment("etcd3gw", f"etcd3gw=={ETCD3GW}", "pytest", "pytest-timeout", "testtools", "oslotest")
    directory = source(python, "etcd3gw", ETCD3GW)
    with _served() as (port, _):
        settings = {"TOOZ_TEST_HTTP_URL": f"http://127.0.0.1:{port}", "TOOZ_TEST_ETCD_PORT": str(port)}
        return run_pytest(python, directory, ["-c", "/dev/null", "--rootdir", ".", "etcd3gw/tests"], **settings)
