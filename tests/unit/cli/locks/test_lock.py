"""`coordctl lock`: the command's environment and exit code, and that the command never outlives its lock."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages.client import Error, Read, ReadResult, RenewSession
from coordd.messages.command import DestroySession, KvPut
from coordd.messages.lock import AcquireLocks, ListSessionLocks, ReleaseLocks, SessionLocks
from tests.support.mounts import OWN_MOUNTS
from tests.support.processes import has_ended
from tests.support.runner.needs import control_groups
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]
Start = Callable[..., "subprocess.Popen[str]"]
UNTIL_FILE = 'echo $$; until test -e "$0"; do sleep 0.02; done'


@pytest.fixture
def start(server: SmallCluster, environment: Environment) -> Iterator[Start]:
    """Yield a function that starts `coordctl lock` in the background, after running the Python code `first`.

    The default TTL is long, so that no lock expires on a busy machine. Remaining processes are killed at the end.
    """
    started: list[subprocess.Popen[str]] = []

    def begin(*arguments: str, first: str = "") -> subprocess.Popen[str]:
        code = f"{first}\nfrom coordd_cli.main import main\nmain()"
        ttl = [] if "--ttl" in arguments else ["--ttl", "1h"]
        process = subprocess.Popen(
            [sys.executable, "-c", code, *server.option, "lock", *ttl, *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield begin
    for process in started:
        process.kill()
        process.communicate()


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def locks(cli: Cli, field: str = "holder") -> dict[str, str]:
    done = cli.run("lock", "list", "--output", "json")
    return {row["name"]: row[field] for row in json.loads(done.stdout)}


def test_command_gets_its_fencing_token_and_the_lock_is_released(cli: Cli) -> None:
    script = "echo $COORD_LOCK_NAME $COORD_LOCK_TOKEN"
    tokens = []
    for _ in range(2):
        done = cli.run("lock", "a", "--ttl", "1h", "--wait", "0", "--", "sh", "-c", script)
        assert done.returncode == 0, done.stderr
        name, token = done.stdout.split()
        assert name == "a"
        tokens.append(int(token))
    assert 0 < tokens[0] < tokens[1]
    assert not any(locks(cli).values())


@pytest.mark.parametrize(
    ("arguments", "script", "status"),
    [
        ([], "exit 0", 0),
        ([], "exit 7", 1),
        (["--pass-exit"], "exit 7", 7),
        (["--pass-exit"], "kill -TERM $$", 143),
    ],
)
def test_exit_codes(cli: Cli, arguments: list[str], script: str, status: int) -> None:
    done = cli.run("lock", "a", "--ttl", "1h", *arguments, "--", "sh", "-c", script)
    assert done.returncode == status, done.stderr


def test_no_such_command(cli: Cli) -> None:
    done = cli.run("lock", "a", "--ttl", "1h", "--pass-exit", "--", "/no/such")
    assert (done.returncode, "can't run /no/such: No such file" in done.stderr) == (127, True)
    done = cli.run("lock", "a", "--ttl", "1h", "--pass-exit", "--", "")
    assert (done.returncode, done.stderr) == (127, "coordctl: can't run '': No such file or directory\n")
    line = cli.run("lock", "a", "--ttl", "1h", "echo 1; echo 2")
    assert "sh -c" in line.stderr


def test_lock_may_be_named_list(cli: Cli) -> None:
    done = cli.run("lock", "list", "--", "sh", "-c", "echo $COORD_LOCK_NAME")
    assert done.stdout == "list\n"
    bare = cli.run("lock", "a")
    assert (bare.returncode, "coordctl lock a -- COMMAND" in bare.stderr) == (2, True)


def test_name_that_consul_would_clean_is_kept_with_a_warning(cli: Cli) -> None:
    names = {"/b": "b", "c//d": "c/d", "./e": "e", "x/../f": "f"}
    also = [f"--also={name}" for name in (*names, "g/.h", "/")]
    done = cli.run("lock", "a/", "--ttl", "1h", *also, "--", "sh", "-c", "echo $COORD_LOCK_NAME")
    assert (done.returncode, done.stdout, done.stderr.count("warning")) == (0, "a/\n", 5), done.stderr
    for name, cleaned in (names | {"a/": "a"}).items():
        assert f"`consul lock {name}` takes the lock {cleaned!r}" in done.stderr
    assert "takes the lock 'a'" in cli("elect", "a/", "--ttl", "1h", "--", "true")


def test_options_after_the_separator_belong_to_the_command(cli: Cli) -> None:
    done = cli.run("lock", "a", "--ttl", "1h", "--", "echo", "--ttl", "--", "--output")
    assert done.stdout == "--ttl -- --output\n"


@pytest.mark.parametrize(
    "line",
    [
        "lock a echo --timeout 30 a -- -x",
        "lock --ttl 1h a -wait=1m -o json --purpose echo --fenced echo --timeout 30 a -- -x",
        "elect a --value b echo --timeout 30 a -- -x",
    ],
)
def test_options_after_the_program_belong_to_it(cli: Cli, line: str) -> None:
    done = cli.run(*line.split())
    assert done.stdout == "--timeout 30 a -- -x\n", done.stderr


def test_wait_option_limits_the_wait(cli: Cli, start: Start) -> None:
    first_line(start("a", "--", "sh", "-c", "echo held; sleep 600"))
    at_once = cli.run("lock", "a", "--wait", "0", "--", "true")
    assert (at_once.returncode, "is held by session" in at_once.stderr) == (1, True)
    late = cli.run("lock", "a", "--wait", "300ms", "--", "true")
    assert (late.returncode, "was not granted" in late.stderr) == (124, True)


@pytest.mark.parametrize("limit", [1, 2])
def test_conflict_exit_code_is_only_for_a_lock_that_others_hold(cli: Cli, start: Start, limit: int) -> None:
    for _ in range(limit):
        first_line(start("a", "--limit", str(limit), "--", "sh", "-c", "echo held; sleep 600"))
    for line, status in (
        (f"a --limit {limit} --wait 0 --conflict-exit-code 75 -- true", 75),
        (f"a --limit {limit} --wait 300ms --conflict-exit-code 0 -- false", 0),
        ("a --limit 3 --wait 0 --conflict-exit-code 75 -- true", 1),
        ("free --wait 0 --conflict-exit-code 75 -- false", 1),
        ("free --conflict-exit-code 256 -- true", 2),
    ):
        done = cli.run("lock", *line.split())
        assert done.returncode == status, line
        if status in (0, 75):
            assert bool(done.stderr) == bool(status), line  # cron mails any output
    skipped = cli.run("lock", *f"a -o json --limit {limit} --wait 0 --conflict-exit-code 0 -- true".split())
    assert json.loads(skipped.stderr)["exit"] == 0


def test_denied_lock_is_reported_once_and_leaves_no_session(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.errors = dict.fromkeys((AcquireLocks, ReleaseLocks), Error("denied", "not this lock"))
    done = agent_cli.run("lock", "a", "--", "true")
    assert (done.returncode, done.stderr.count("not this lock")) == (4, 1)
    assert json.loads(agent_cli.run("session", "list", "-o", "json").stdout) == []


def test_lock_list_names_the_holders_host_and_process(cli: Cli, start: Start) -> None:
    holder = start("job", "--", "sh", "-c", "echo held; exec sleep 60")
    assert first_line(holder) == "held"
    process = f"lock job ({socket.gethostname()}, process {holder.pid})"
    assert locks(cli, "held_by") == {"job": process}


def test_next_waiter_gets_the_lock(start: Start) -> None:
    first = start("a", "--", "sh", "-c", "echo $COORD_LOCK_TOKEN; sleep 0.5")
    token = int(first_line(first))
    second = start("a", "--wait", "60s", "--", "sh", "-c", "echo $COORD_LOCK_TOKEN")
    assert int(first_line(second)) > token
    assert (first.wait(TIMEOUT_S), second.wait(TIMEOUT_S)) == (0, 0)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGQUIT])
def test_stop_signals_are_forwarded_to_the_command_and_its_children(start: Start, number: signal.Signals) -> None:
    # The script sleeps in a loop, because `signal.pause` would miss a signal that arrives just before it.
    script = (
        "import signal, sys, time\nsignal.signal(int(sys.argv[1]), lambda *a: sys.exit(9))\nprint('up', flush=True)\n"
        "while True: time.sleep(0.1)"
    )
    in_group = f'{sys.executable} -c "$0" {int(number)}; echo child ended with $?; exit 5'
    command = ["sh", "-c", f"trap : {int(number)}; {in_group}", script]
    process = start("a", "--pass-exit", "--", *command)
    assert first_line(process) == "up"
    process.send_signal(number)
    output, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, output) == (5, "child ended with 9\n"), errors


def test_signal_removes_a_waiter_from_the_queue(cli: Cli, start: Start) -> None:
    first_line(start("a", "--", "sh", "-c", "echo held; sleep 600"))
    waiter = start("a", "--", "true")

    def waiting() -> int:
        done = cli.run("lock", "list", "--output", "json")
        return int(json.loads(done.stdout)[0]["waiting"])

    wait_for(lambda: waiting() == 1)
    waiter.terminate()
    assert waiter.wait(TIMEOUT_S) == 128 + signal.SIGTERM
    assert waiting() == 0


def test_command_is_terminated_before_the_ttl_expires(
    server: SmallCluster, environment: Environment, start: Start
) -> None:
    """The server stops replying, also to the final release. coordctl must still exit within the TTL."""
    environment["COORD_TIMEOUT_S"] = "600"
    long_grace = "from coordd_cli.locks import locked_run as run\nrun.GRACE_SHARE, run.MAX_GRACE_S = 0.5, 60.0"
    script = "trap 'echo asked; exit 0' TERM; echo up; while :; do sleep 0.05; done"
    process = start("a", "--ttl", "12s", "--", "sh", "-c", script, first=long_grace)
    assert first_line(process) == "up"
    wait_for(lambda: any(isinstance(body, RenewSession) for body in server.seen))
    server.hold_replies = True
    output, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, output) == (6, "asked\n"), errors
    assert "was lost" in errors
    assert "ended: no renewal was answered in time" in errors


def test_command_that_ignores_sigterm_is_killed(server: SmallCluster, start: Start) -> None:
    process = start("a", "--ttl", "12s", "--", "sh", "-c", "trap '' TERM; echo $$; while :; do sleep 0.05; done")
    pid = int(first_line(process))
    wait_for(lambda: any(isinstance(body, RenewSession) for body in server.seen))
    server.hold_replies = True
    assert process.wait(TIMEOUT_S) == 6
    assert has_ended(pid)


def watches(server: SmallCluster) -> int:
    return sum(isinstance(body, Read) and body.waits for body in server.seen)


@pytest.mark.parametrize("kind", ["", "--shared", "--also b", "--limit 2 --fenced", "--limit 2"])
def test_destroyed_session_terminates_the_command_before_the_next_renewal(cli: Cli, start: Start, kind: str) -> None:
    process = start("a", *kind.split(), "--", "sh", "-c", "echo $$; exec sleep 600")
    pid = int(first_line(process))
    (session,) = json.loads(cli.run("session", "list", "--output", "json").stdout)
    force = ["--force"] if kind == "--limit 2" else []
    if force:
        assert "coordctl lock release" in cli("session", "destroy", session["id"], status=1)
    done = cli.run("session", "destroy", session["id"], *force)
    assert (done.returncode, done.stdout) == (0, f"session {session['id']} has ended\n")
    _, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, errors.count("was lost")) == (6, 1), errors
    assert has_ended(pid)


@pytest.mark.parametrize("filtered", [False, True], ids=["stale", "filtered"])
def test_empty_result_of_the_session_watch_does_not_stop_the_command(
    server: SmallCluster, start: Start, tmp_path: Path, filtered: bool
) -> None:
    process = start("a", "--", "sh", "-c", UNTIL_FILE, str(tmp_path / "end"))
    first_line(process)
    server.replies[Read] = ReadResult(1, SessionLocks(()), filtered=filtered)
    wait_for(lambda: sum(isinstance(body, RenewSession) for body in server.seen) >= 2)
    (tmp_path / "end").touch()
    assert (process.communicate(timeout=TIMEOUT_S)[1], process.returncode) == ("", 0)


def test_session_watch_outlasts_failed_reads(cli: Cli, server: SmallCluster, start: Start) -> None:
    def reads() -> int:
        return sum(isinstance(body, Read) and isinstance(body.query, ListSessionLocks) for body in server.seen)

    process = start("a", "--", "sh", "-c", "echo $$; exec sleep 600")
    first_line(process)
    session, before = locks(cli)["a"], reads()
    server.errors[Read] = Error("not-found", "injected")
    wait_for(lambda: reads() >= before + 2)
    assert process.poll() is None
    server.errors.clear()
    server.seed(DestroySession(session))
    assert process.wait(TIMEOUT_S) == 6


def test_forced_release_stops_the_watching_holder_first(cli: Cli, server: SmallCluster, start: Start) -> None:
    holder = start("a", "--", "sh", "-c", "echo $$; exec sleep 600")
    pid = first_line(holder)
    wait_for(lambda: watches(server))
    assert all(
        getattr(body.query, "background", False) for body in server.seen if isinstance(body, Read) and body.waits
    )
    waiter = start("a", "--", "sh", "-c", f"test ! -e /proc/{pid}")
    wait_for(lambda: locks(cli, "waiting")["a"])
    assert cli.run("lock", "release", "a", "--reason", "repair").returncode == 0
    assert "released by force (repair)" in holder.communicate(timeout=TIMEOUT_S)[1]
    assert (holder.returncode, waiter.wait(TIMEOUT_S)) == (6, 0)


def test_unfenced_semaphore_passes_on_the_token_of_an_outer_lock(environment: Environment, start: Start) -> None:
    """A script may fence its writes with `outer:$COORD_LOCK_TOKEN`."""
    environment |= {"COORD_LOCK_NAME": "outer", "COORD_LOCK_TOKEN": "7"}
    process = start("pool", "--limit", "2", "--", "sh", "-c", "echo $COORD_LOCK_NAME $COORD_LOCK_TOKEN")
    assert first_line(process) == "pool 7"


def test_suspended_holder_kills_its_command_when_resumed(cli: Cli, start: Start) -> None:
    process = start("a", "--ttl", "10s", "--", "sh", "-c", "echo $$; exec sleep 60")
    pid = int(first_line(process))
    os.kill(process.pid, signal.SIGSTOP)
    wait_for(lambda: not locks(cli).get("a"))
    os.kill(process.pid, signal.SIGCONT)
    wait_for(lambda: has_ended(pid))
    assert process.wait(TIMEOUT_S) == 6


def test_killing_the_holder_kills_its_command(start: Start) -> None:
    process = start("a", "--", "sh", "-c", "sleep 60 & echo $! $$; wait")
    pids = [int(pid) for pid in first_line(process).split()]
    process.kill()
    wait_for(lambda: all(map(has_ended, pids)))


def test_command_of_a_killed_holder_gets_sigterm_first(start: Start) -> None:
    """The command may have to remove an address or a mount. It is killed if it does not exit."""
    for lock, script in (("a", "trap 'echo asked; exit' TERM"), ("b", "trap 'echo asked' TERM")):
        process = start(lock, "--", "sh", "-c", f"{script}; echo $$; while :; do sleep 0.05; done")
        pid = int(first_line(process))
        process.kill()
        assert first_line(process) == "asked"
        wait_for(lambda pid=pid: has_ended(pid))


def test_lock_is_held_until_all_descendants_have_exited(
    cli: Cli, server: SmallCluster, start: Start, tmp_path: Path
) -> None:
    """The descendant is a daemon that leaves its process group and outlives its parent."""
    file = tmp_path / "running"
    daemon = 'echo $$; exec >&- 2>&-; touch "$0"; while test -e "$0"; do sleep 0.02; done'
    begin = f"setsid sh -c '{daemon}' '{file}' & until test -e '{file}'; do sleep 0.02; done; exit 7"
    process = start("a", "--ttl", "12s", "--pass-exit", "--", "sh", "-c", begin)
    pid = int(first_line(process))
    assert process.stderr is not None
    note = next(line for line in process.stderr if "the lock is held until then" in line)
    assert f"sh ({pid})" in note
    renewals = len(server.seen)
    wait_for(lambda: len(server.seen) > renewals + 1)
    assert locks(cli)["a"]
    assert not has_ended(pid)
    file.unlink()
    assert process.wait(TIMEOUT_S) == 7
    assert has_ended(pid)
    assert not locks(cli).get("a")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGTERM])
def test_signal_terminates_the_commands_descendants(cli: Cli, start: Start, number: signal.Signals) -> None:
    """A shell's background job ignores SIGINT and SIGQUIT, and `setsid` leaves the group."""
    process = start("a", "--", "sh", "-c", "sleep 60 & echo $!; setsid sleep 60 & echo $!; wait")
    children = [int(first_line(process)) for _ in range(2)]
    process.send_signal(number)
    assert process.wait(TIMEOUT_S) == -number
    assert all(map(has_ended, children))
    assert not locks(cli).get("a")


def test_repeatedly_forking_command_is_killed_too(cli: Cli, start: Start, tmp_path: Path) -> None:
    """Each process forks its successor and exits."""
    chain = 'next() { (sleep 0.02; echo >>"$0"; next) & }; next; echo up'
    process = start("a", "--", "bash", "-c", chain, str(tmp_path / "links"))
    assert first_line(process) == "up"
    wait_for((tmp_path / "links").exists)
    process.terminate()
    assert process.wait(TIMEOUT_S) in (0, -signal.SIGTERM)
    links = (tmp_path / "links").stat().st_size
    time.sleep(0.3)
    assert (tmp_path / "links").stat().st_size == links
    assert not locks(cli).get("a")


def lock_as_other_user(
    server: SmallCluster, environment: Environment, wrapper: list[str], ttl: str
) -> subprocess.Popen[str]:
    """Imitate `coordctl lock a -- sudo job`: coordctl lacks CAP_KILL, and the job runs as another user."""
    weak = ["setpriv", "--bounding-set=-kill", *COORDCTL, *server.option]
    other = ["setpriv", "--reuid=65534", "--clear-groups", "sh", "-c", "echo $$; exec sleep 60 >&- 2>&-"]
    return subprocess.Popen(
        [*wrapper, *weak, "lock", "a", "--ttl", ttl, "--", *other],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.extended
@pytest.mark.needs("mounts", "setpriv")
def test_unkillable_command_keeps_the_lock_until_its_ttl(
    cli: Cli, server: SmallCluster, environment: Environment
) -> None:
    """The cgroup hierarchy is read-only, so coordctl can only use signals."""
    read_only = "".join(f"mount -o remount,bind,ro {mount} && " for mount in control_groups())
    wrapper = [*OWN_MOUNTS, "sh", "-c", read_only + 'exec "$@"', "sh"]
    process = lock_as_other_user(server, environment, wrapper, "15s")
    pid = int(first_line(process))
    try:
        wait_for(lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
        process.terminate()
        assert process.wait(TIMEOUT_S) == 1
        assert process.stderr is not None
        assert f"can't be killed: sleep ({pid})" in process.stderr.read()
        assert locks(cli)["a"]
        assert not has_ended(pid)
        wait_for(lambda: not locks(cli).get("a"))
    finally:
        os.kill(pid, signal.SIGKILL)
        process.communicate()


@pytest.mark.needs("mounts", "control groups", "setpriv")
def test_cgroup_kills_processes_of_other_users(cli: Cli, server: SmallCluster, environment: Environment) -> None:
    process = lock_as_other_user(server, environment, [], "1h")
    pid = int(first_line(process))
    group = Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::")[2].strip()
    assert "/coordctl-lock-" in group
    process.terminate()
    _, errors = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 1
    assert "ended" not in errors
    assert has_ended(pid)
    assert not locks(cli).get("a")
    assert not any(Path(mount + group).exists() for mount in control_groups())


@pytest.mark.needs("mounts", "control groups", "setpriv")
def test_stopped_watch_spares_the_guard_of_its_command(server: SmallCluster, environment: Environment) -> None:
    """Only the guard can kill the job, which would otherwise outlive its lock."""
    watch = ["setpriv", "--bounding-set=-kill", *COORDCTL, *server.option, "watch", "kv", "k", "--"]
    process = lock_as_other_user(server, environment, watch, "1h")
    pid = int(first_line(process))
    group = Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::")[2].strip()
    process.terminate()
    process.communicate(timeout=TIMEOUT_S)  # the guard has these pipes too
    assert has_ended(pid)
    assert not any(Path(mount + group).exists() for mount in control_groups())


@pytest.mark.needs("mounts", "control groups", "setpriv")
def test_killed_guard_leaves_no_cgroup(start: Start) -> None:
    process = start("a", "--", "sh", "-c", "sleep 60 & echo $! $PPID; wait")
    child, guard = map(int, first_line(process).split())
    group = Path(f"/proc/{child}/cgroup").read_text().rpartition("0::")[2].strip()
    os.kill(guard, signal.SIGKILL)
    process.wait(TIMEOUT_S)
    assert has_ended(child)
    assert not any(Path(mount + group).exists() for mount in control_groups())


def test_key_locked_through_consuls_api_is_listed_and_released(cli: Cli, server: SmallCluster) -> None:
    def lock(*arguments: str) -> subprocess.CompletedProcess[str]:
        return cli.run("lock", *arguments)

    with Client(f"{server.address}@{server.pair.public}", timeout=TIMEOUT_S) as client:
        session = client.create_session(ttl=3600, name="web-1")
        assert client.write(KvPut("app/leader", b"", acquire=session)).ok
        table = lock("list").stdout
        assert [line.split() for line in table.splitlines()][-1][:2] == ["app/leader", session], table
        assert "web-1" in table
        assert "key" in table
        assert "web-1" in lock("info", "app/leader").stdout
        assert lock("release", "app/leader", "--reason", "x", "--key", "--token", "7").returncode == 2
        freed = lock("release", "app/leader", "--reason", "its host is down")
        assert freed.returncode == 0, freed.stderr
        assert lock("list").stdout.count("app/leader") == 0
        assert lock("release", "app/leader", "--reason", "again", "--key").returncode == 3
        assert not client.write(
            KvPut("app/leader", b"", acquire=client.create_session(ttl=3600))
        ).ok  # the lock delay applies
