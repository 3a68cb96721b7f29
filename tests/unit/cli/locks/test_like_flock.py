"""The same command lines under `coordctl lock` and flock(1), typed into bash on a pseudo-terminal.

Every test that takes `shell` runs under both, with the same expectations. The others check what flock
does not need: a job never runs while another client holds its lock.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from coordd.client import Client
from tests.support.processes import has_ended
from tests.unit.cli.locks.shell import PROMPT, TIMEOUT, Shell
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL

pytestmark = [pytest.mark.processes, pytest.mark.needs("bash", "flock")]

CTRL_C, CTRL_Z, CTRL_BACKSLASH = "\x03", "\x1a", "\x1c"


def coordctl_lock(server: SmallCluster, ttl: str) -> list[str]:
    return [*COORDCTL, *server.option, "lock", "a", "--ttl", ttl, "--pass-exit", "--"]


@pytest.fixture(params=["flock", "coordctl"])
def shell(request: pytest.FixtureRequest, environment: dict[str, str], tmp_path: Path) -> Iterator[Shell]:
    is_flock = request.param == "flock"
    wrapper = ["flock", "-o", "lock"] if is_flock else coordctl_lock(request.getfixturevalue("server"), "1h")
    with closing(Shell(tmp_path / "shell", wrapper, environment)) as opened:
        yield opened


def received_signals(shell: Shell, job: psutil.Process, wrapper: psutil.Process) -> str:
    """Stop the job's recording. coordctl forwards in order, so no duplicate can still be on its way."""
    shell.wait_for((shell.directory / "signalled").exists)
    (job if shell.wrapper[0] == "flock" else wrapper).send_signal(signal.SIGWINCH)
    return shell.read_link("signals")


@pytest.mark.parametrize(
    ("line", "output"),
    [
        ("$LOCK cat <(echo hello)", "hello"),
        ("$LOCK sh -c 'echo three >&3' 3>file; cat file", "three"),
        ("echo piped | $LOCK cat | tr a-z A-Z", "PIPED"),
        ("$LOCK yes | head -1; echo ${PIPESTATUS[0]}", "y 141"),
        ("$LOCK sh -c 'exit 7'; echo $?", "7"),
        ("$LOCK sh -c 'ls /proc/$$/fd' 7</dev/null", "0 1 2 7"),
        ("echo 'echo no shebang $1' >script; chmod +x script; $LOCK ./script line", "no shebang line"),
        (r"printf 'A\nA\374\n' | env -u LC_ALL -u LC_CTYPE LANG=C $LOCK grep -c '^A.*$'", "2"),
        # `cut` keeps signals 1 to 28: posix_spawn of glibc leaves 32 and 33 ignored.
        ("$LOCK grep -E '^Sig(Ign|Blk)' /proc/self/status | cut -c18-", "0000000 0000000"),
        ("(trap '' HUP INT QUIT USR1 ALRM TERM; $LOCK grep SigIgn /proc/self/status) | cut -c18-", "0006207"),
        ("env --block-signal=USR1 $LOCK grep SigBlk /proc/self/status", "SigBlk: 0000000000000200"),
        ("env --ignore-signal=CHLD $LOCK sh -c 'exit 7'; echo $?", "7"),
    ],
    ids=lambda value: "" if "$LOCK" not in value else value,
)
def test_output(shell: Shell, line: str, output: str) -> None:
    assert shell.run(line).split() == output.split()


@pytest.mark.parametrize("line", ["$LOCK {}", "echo data | $LOCK {}", "$LOCK {} </dev/null 2>&1 | cat"])
def test_password_prompt(shell: Shell, line: str) -> None:
    shell.type(line.format("$PYTHON -c 'import getpass; print(getpass.getpass().upper())'") + "\n")
    shell.expect("Password:")
    assert shell.run("secret").split() == ["SECRET"]


@pytest.mark.needs("less")
def test_pager_reads_the_terminal_while_the_job_runs(shell: Shell) -> None:
    job = shell.start_job("$LOCK sh -c 'seq 1000; exec $JOB' | less")
    shell.expect("20\n")
    shell.type(" ")
    shell.expect("40\n")
    shell.type("q")
    assert shell.finish(job) == 0


@pytest.mark.parametrize("line", ["$LOCK $JOB", "$LOCK $JOB </dev/null &>file", "true | $LOCK sh -c '$JOB; :' | cat"])
def test_ctrl_z_bg_and_fg(shell: Shell, line: str) -> None:
    job = shell.start_job(line)
    for resume in ("fg", "bg"):
        shell.type(CTRL_Z)
        assert "Stopped" in shell.expect(PROMPT)
        shell.wait_stopped(job)
        shell.type(f"{resume}\n")
        shell.wait_stopped(job, stopped=False)
    shell.expect(PROMPT)
    shell.type("echo waiting; wait %1\n")
    shell.expect("waiting")
    assert shell.finish(job) == 0


def test_background_job_stops_for_input_until_fg(shell: Shell) -> None:
    shell.run("$LOCK sh -c 'read line; echo got $line' &")
    shell.wait_for(lambda: "Stopped" in shell.run("jobs"))
    shell.type("fg\n")
    assert "got word" in shell.run("word")


def test_ctrl_z_is_ignored_without_a_shell_to_continue_the_job(shell: Shell) -> None:
    shell.type("exec $LOCK sh -c 'echo ready; read line; echo got $line; read line'\n")
    shell.expect("ready")
    shell.type(f"{CTRL_Z}word\n")
    assert "Stopped" not in shell.expect("got word")


@pytest.mark.parametrize(("key", "number"), [(CTRL_C, signal.SIGINT), (CTRL_BACKSLASH, signal.SIGQUIT)])
def test_key_kills_the_job(shell: Shell, key: str, number: int) -> None:
    shell.type("true | $LOCK sh -c 'echo ready; exec sleep 600'\n")
    shell.expect("ready")
    shell.type(key)
    assert shell.status() == 128 + number


def test_ctrl_c_leaves_the_loop_of_a_script(shell: Shell) -> None:
    shell.type("""bash -c 'for turn in 1 2; do $LOCK sh -c "echo ready; exec sleep 600"; done'\n""")
    shell.expect("ready")
    shell.type(CTRL_C)
    assert shell.status() == 128 + signal.SIGINT


def test_ctrl_c_arrives_once(shell: Shell) -> None:
    job = shell.start_job("$LOCK $JOB")
    wrapper = shell.wrapper_of(job)
    shell.type(CTRL_C)
    assert received_signals(shell, job, wrapper) == "SIGINT"


@pytest.mark.parametrize("name", ["TERM", "USR1"])
def test_signal_to_the_process_group_arrives_once(shell: Shell, name: str) -> None:
    job = shell.start_job("$LOCK $JOB &")
    wrapper = shell.wrapper_of(job)
    shell.type(f"kill -{name} %1\n")
    assert received_signals(shell, job, wrapper) == f"SIG{name}"


@pytest.mark.parametrize("command", ["$JOB", "sh -c '$JOB; :'", "setsid -w $JOB"])
def test_sigterm_to_every_process_arrives_once(shell: Shell, command: str) -> None:
    """systemd stops a unit by signalling all of its processes. The test signals the wrapper last, to avoid a race."""
    job = shell.start_job(f"$LOCK {command}")
    wrapper = shell.wrapper_of(job)
    for process in [*wrapper.children(recursive=True), wrapper]:
        with suppress(psutil.NoSuchProcess):  # a wrapper exits as soon as its child has
            process.terminate()
    assert received_signals(shell, job, wrapper) == "SIGTERM"


def test_nohup_outlives_the_terminal(shell: Shell) -> None:
    job = shell.start_job("nohup $LOCK sh -c '$JOB; ln -s finished result' &")
    wrapper = shell.wrapper_of(job)
    wrapper.send_signal(signal.SIGHUP)
    shell.hang_up()
    job.send_signal(signal.SIGWINCH)
    assert shell.read_link("result") == "finished"


@pytest.mark.parametrize("prefix", ["", "exec"])
def test_closing_the_terminal_hangs_up_the_job(shell: Shell, prefix: str) -> None:
    job = shell.start_job(f"{prefix} $LOCK sh -c 'ln -s $$ pid; exec sleep 600'")
    shell.hang_up()
    shell.wait_for(lambda: has_ended(job.pid))


def press_ctrl_z(shell: Shell, job: psutil.Process) -> None:
    shell.type(CTRL_Z)


def stop_coordctl(shell: Shell, job: psutil.Process) -> None:
    shell.wrapper_of(job).suspend()


def stop_every_process(shell: Shell, job: psutil.Process) -> None:
    wrapper = shell.wrapper_of(job)
    for process in [wrapper, *wrapper.children(recursive=True)]:
        process.suspend()


def kill_process_group(shell: Shell, job: psutil.Process) -> None:
    os.killpg(os.getpgid(shell.wrapper_of(job).pid), signal.SIGKILL)


@pytest.mark.parametrize(
    ("line", "disturb", "status"),
    [
        ("$LOCK $JOB </dev/null", press_ctrl_z, 6),
        ("$LOCK sh -c 'setsid $JOB & exit'", press_ctrl_z, 6),
        ("$LOCK sh -c 'yes >&2 & setsid $JOB & exit' 2> >(sleep 600)", stop_coordctl, None),
        ("$LOCK sh -c '$JOB; :'", stop_every_process, 6),
        ("$LOCK sh -c 'setsid $JOB; :'", kill_process_group, None),
    ],
    ids=["ctrl-z", "daemon", "full-stderr", "all-stopped", "group-killed"],
)
def test_job_is_gone_when_another_client_gets_the_lock(
    server: SmallCluster,
    environment: dict[str, str],
    tmp_path: Path,
    line: str,
    disturb: Callable[[Shell, psutil.Process], None],
    status: int | None,
) -> None:
    """The job ignores SIGTERM, so coordctl must kill it before the TTL ends."""
    with (
        closing(Shell(tmp_path / "shell", coordctl_lock(server, "10s"), environment)) as shell,
        Client(f"{server.address}@{server.pair.public}", timeout=TIMEOUT) as client,
    ):
        job = shell.start_job(line)
        disturb(shell, job)
        with client.lock("a", ttl=3600, wait=TIMEOUT):
            assert has_ended(job.pid)
        if status is not None:
            shell.expect(PROMPT)
            shell.type("fg\n")
            shell.expect("was lost")
            assert shell.status() == status
