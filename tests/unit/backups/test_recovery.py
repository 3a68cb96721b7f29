"""Recovery from quorum loss: inspecting survivors, planning, and forcing a new cluster."""

import os
import tempfile
from pathlib import Path

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.backups.recovery import DirectoryContent, Survivor, force_new_cluster, inspect_server, plan
from coordd.errors import ConfigError, ConflictError, CoorddError, InUseError, InvalidError, NotFoundError
from coordd.messages.command import KvPut, encode
from coordd.messages.entry import CommandHeader, encode_command, encode_configuration
from coordd.messages.query import ResolveToken, TokenRules
from coordd.state.machine import Machine
from coordd.storage import identity as identities
from coordd.storage.log_store import LogStore
from coordd.storage.resync import discard_log
from coordd.types import Base, Configuration, HardState, LogSlice, LogWrite, Member, ServerId, Term

SECOND = 10**9
NOBODY = 65_534


def member(server: ServerId, *, voter: bool = True) -> Member:
    number = server[1]
    return Member(server, f"10.0.0.{number}:8310", f"10.0.0.{number}:8311", number * 40, voter)


def other(number: int) -> Member:
    return member(ServerId(f"s{number}#{number:032x}"))


class StoppedServer:
    """The data directory of the stopped server s1, with a log of five entries."""

    def __init__(self, directory: Path) -> None:
        self.config, self.data = directory / "server.toml", directory / "data"
        self.config.write_text(
            f'name = "s1"\ncluster_name = "test"\ndata_dir = "{self.data}"\nkey_file = "key"\n'
            'raft_address = "10.0.0.1:8310"\nclient_address = "10.0.0.1:8311"\n'
            f"[join]\naddress = \"10.0.0.2:8311\"\npublic_key = '{'2' * 40}'\n"
        )
        store = LogStore.open(self.data, "s1")
        store.recover()
        store.set_base(Base(state_file="state-0-a.db"))
        self.configuration = Configuration("old", "test", (member(store.identity.server), other(2), other(3)))
        store.join("old")
        put = encode_command(CommandHeader(1_700_000_000 * SECOND, 0, 0, 0), encode(KvPut("a", b"1")))
        entries = [encode_configuration(self.configuration), *[put] * 4]
        store.write([LogWrite(1, HardState(3, None, 4), LogSlice(1, entries, ((1, 1), (2, 3))))])
        store.close()

    def inspect(self) -> DirectoryContent:
        return inspect_server(self.config)

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.data.iterdir() if path.is_file()}


@pytest.fixture
def stopped(tmp_path: Path) -> StoppedServer:
    return StoppedServer(tmp_path)


# --- inspection ---


def test_missing_configuration_in_the_root_directory_is_a_config_error() -> None:
    with pytest.raises(ConfigError):
        inspect_server(Path("/no-such-server.toml"))


def test_inspection_reports_the_contents_and_changes_nothing(stopped: StoppedServer) -> None:
    before = stopped.files()
    content = stopped.inspect()
    assert (str(content.end), content.committed, content.written) == ("s1/3/5", 4, "2023-11-14 22:13:20 UTC")
    assert (content.configuration, content.damage) == (stopped.configuration, "")
    assert Survivor.parse(str(content.end)) == content.end
    assert stopped.files() == before


def test_inspection_accepts_a_server_of_a_raft_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "groups" / "metrics-7"
    directory.mkdir(parents=True)
    stopped = StoppedServer(directory)
    monkeypatch.setenv("COORDD_DATA_DIR", str(tmp_path))  # it applies only to the root cluster's server
    first = '[first_cluster]\nname = "main"\ncluster_id = "c1"\ntoken = "t"\nservers = []\n'
    stopped.config.write_text(stopped.config.read_text() + first)
    assert stopped.inspect().configuration == stopped.configuration


def test_only_the_data_dir_of_a_stopped_member_is_accepted(stopped: StoppedServer, tmp_path: Path) -> None:
    store = LogStore.open(stopped.data, "s1")
    with pytest.raises(InUseError):
        stopped.inspect()
    store.close()
    stopped.data.rename(tmp_path / "gone")
    with pytest.raises(NotFoundError, match="nothing of this server is left"):
        stopped.inspect()
    LogStore.open(stopped.data, "s1").close()
    with pytest.raises(NotFoundError, match="belongs to no cluster"):
        stopped.inspect()


def test_removed_server_is_not_a_survivor(stopped: StoppedServer) -> None:
    without = msgspec.structs.replace(stopped.configuration, members=stopped.configuration.members[1:])
    store = LogStore.open(stopped.data, "s1")
    entry = LogSlice(6, [encode_configuration(without)], ((6, 3),))
    store.write([LogWrite(1, HardState(3, None, 4), entry)])
    store.close()
    with pytest.raises(ConflictError, match="was removed"):
        stopped.inspect()


# --- planning ---


def one_of_five(stopped: StoppedServer) -> DirectoryContent:
    members = (*stopped.configuration.members, other(4), other(5))
    return msgspec.structs.replace(
        stopped.inspect(), configuration=msgspec.structs.replace(stopped.configuration, members=members)
    )


@pytest.mark.parametrize(("end", "chosen"), [("s2/2/99", "s1"), ("s2/3/4", "s1"), ("s2/3/6", "s2"), ("s2/4/2", "s2")])
def test_plan_chooses_the_highest_term_then_the_longest_log(stopped: StoppedServer, end: str, chosen: str) -> None:
    content = one_of_five(stopped)
    recovery = plan(content, [content.end, Survivor.parse(end)])
    assert (recovery.chosen, recovery.lost) == (chosen, ("s3", "s4", "s5"))


def test_plan_omits_old_keys_if_emptied_servers_generate_new_ones(stopped: StoppedServer) -> None:
    own = stopped.config.read_text().partition("[join]")[0]
    stopped.config.write_text(f'{own}secret_file = "secret"\njoin = ["s2", "s3"]\n')
    content = stopped.inspect()
    host, step = plan(content, [content.end]).steps[5]
    assert host == "s1"
    assert step.startswith("run the `add-peer` command from the log of s2;")
    assert force_new_cluster(content).is_dir()


def test_plan_omits_old_keys_that_were_lost_with_the_data_directories(stopped: StoppedServer) -> None:
    stopped.config.write_text(
        stopped.config.read_text().replace('key_file = "key"', f'key_file = "{stopped.data}/key"')
    )
    content = stopped.inspect()
    steps = [step for _, step in plan(content, [content.end]).steps]
    assert "keygen generate" in steps[4]
    assert steps[5] == "run the `add-peer` command from the log of s2"


@pytest.mark.parametrize(
    ("seeds", "expected"), [(("s2", "s3"), '"s2", "s3", "s1=10.0.0.1:8312"'), (("s1.example.com",), '"s1.example.com"')]
)
def test_plan_points_emptied_servers_to_the_survivor(
    stopped: StoppedServer, seeds: tuple[str, ...], expected: str
) -> None:
    content = stopped.inspect()
    assert f'public_key = "{content.member.public_key}"' in plan(content, [content.end]).steps[4][1]
    shared = msgspec.structs.replace(content, joining="secret", seeds=seeds)
    assert f"set `expect = 0` and `join = [{expected}]`" in plan(shared, [content.end]).steps[4][1]


def test_plan_for_a_raft_group_adds_no_servers(stopped: StoppedServer) -> None:
    content = msgspec.structs.replace(stopped.inspect(), joining="group")
    assert [step for _, step in plan(content, [content.end]).steps if "add-peer" in step] == []


def test_plan_names_hosts_and_commands_in_order(stopped: StoppedServer) -> None:
    content = stopped.inspect()
    recovery = plan(content, [content.end])
    assert [host for host, _ in recovery.steps] == ["s2", "s3", "s1", "s1", "s2", "s1", "s3", "s1"]
    assert recovery.steps[2][1] == "coordctl operator recover s1/3/5 --write"
    assert "add-peer s2 --raft 10.0.0.2:8310 --client 10.0.0.2:8311" in recovery.steps[5][1]
    assert "after entry 5 of term 3 is lost" in recovery.may_be_lost[0]
    assert "was made at or after" in recovery.may_be_lost[1]
    assert "Entries after 4 may never have been acknowledged" in recovery.may_be_lost[2]
    assert "64 bits" in recovery.may_be_lost[-1]


@pytest.mark.parametrize(
    ("survivors", "text"),
    [
        (("s1/3/5", "s2/3/5"), "a majority is left"),
        (("s1/3/4",), "its current position"),
        (("s2/3/4",), "its current position"),
        (("s1/3/5", "s1/3/5"), "named twice"),
        (("s1/3/5", "s9/3/5"), "not a member"),
    ],
)
def test_recovery_is_refused_when_a_new_cluster_is_not_warranted(
    stopped: StoppedServer, survivors: tuple[str, ...], text: str
) -> None:
    with pytest.raises(CoorddError, match=text):
        plan(stopped.inspect(), [Survivor.parse(survivor) for survivor in survivors])


@pytest.mark.parametrize("text", ["", "s1", "s1/3", "s1/3/x", "/3/4", "s1/3/4/5", "s1/-1/4"])
def test_malformed_survivor_is_refused(text: str) -> None:
    with pytest.raises(InvalidError):
        Survivor.parse(text)


# --- forcing a new cluster ---


def reopened(stopped: StoppedServer) -> tuple[identities.Identity, Configuration | None, Term]:
    store = LogStore.open(stopped.data, "s1")
    recovered = store.recover()
    store.close()
    assert not recovered.forgot
    assert recovered.tail.last > 1 << 28
    return store.identity, recovered.newest_configuration, recovered.last_term


def test_rule_75_76_new_cluster_and_its_server_have_new_identities(stopped: StoppedServer) -> None:
    before, content = stopped.files(), stopped.inspect()
    kept = force_new_cluster(content)
    assert {path.name: path.read_bytes() for path in kept.iterdir()} == {
        name: content for name, content in before.items() if name != "lock"
    }
    identity, configuration, term = reopened(stopped)
    assert configuration is not None
    assert identity.server not in (content.member.id, "")
    assert identity.cluster_id == configuration.cluster_id != "old"
    assert configuration.voters == (identity.server,) == tuple(m.id for m in configuration.members)
    assert term == 4, "no earlier leader had this term"


def test_passwords_of_etcd_users_keep_working(stopped: StoppedServer) -> None:
    """They are salted with the old cluster's id, which a state below feature level 7 does not hold."""
    force_new_cluster(stopped.inspect())
    machine = Machine.open(str(stopped.data / "state-0-a.db"))
    rules = machine.query(ResolveToken(), ALLOW_ALL).value
    assert isinstance(rules, TokenRules)
    assert rules.salt == "old"
    assert machine.feature_level == 7, "a higher level would end the hold of an upgrade"
    machine.close()


@pytest.mark.parametrize("year", [1970, 2200])
def test_wrong_clock_needs_an_option(stopped: StoppedServer, monkeypatch: pytest.MonkeyPatch, year: int) -> None:
    monkeypatch.setattr("time.time_ns", lambda: (year - 1970) * 365 * 86_400 * SECOND)
    content = stopped.inspect()
    assert "set the clock" in plan(content, [content.end]).may_be_lost[-2]
    before = stopped.files()
    with pytest.raises(ConflictError, match="set the clock, or pass --lower-indexes"):
        force_new_cluster(content)
    assert stopped.files() == before
    force_new_cluster(content, lower_indexes=True)
    assert 268_000_000 < stopped.inspect().end.index < 269_000_000


@pytest.mark.parametrize("step", ["_restart_log", "Machine.skip_to", "encode", "LogStore.write", "LogStore.install"])
def test_interrupted_recovery_can_be_repeated(
    stopped: StoppedServer, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def killed(*args: object) -> None:
        raise KeyboardInterrupt

    content = stopped.inspect()
    with monkeypatch.context() as patched:
        patched.setattr(f"coordd.backups.recovery.{step}", killed)
        with pytest.raises(KeyboardInterrupt):
            force_new_cluster(content)
    assert force_new_cluster(stopped.inspect()).name == "before-recovery-2"
    identity, configuration, _ = reopened(stopped)
    assert configuration is not None
    assert configuration.voters == (identity.server,)


def test_damaged_or_changed_data_dir_is_refused_untouched(stopped: StoppedServer) -> None:
    content = stopped.inspect()
    before = stopped.files()
    with pytest.raises(ConflictError, match="has changed"):
        force_new_cluster(msgspec.structs.replace(content, committed=3))
    Machine.open(str(stopped.data / "state-0-a.db")).close()
    state = stopped.data / "state-0-a.db"
    state.write_bytes(state.read_bytes()[:5000])
    with pytest.raises(ConflictError, match="choose the next newest"):
        force_new_cluster(stopped.inspect())
    assert {name: content for name, content in stopped.files().items() if not name.startswith("state")} == before


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    "repair", [lambda stopped: force_new_cluster(stopped.inspect()), lambda stopped: discard_log(stopped.data, "s1")]
)
def test_repair_as_root_keeps_the_file_owner(repair) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)  # Other users cannot enter pytest's temporary directories.
        stopped = StoppedServer(directory)
        for path in (stopped.data, *stopped.data.iterdir()):
            os.chown(path, NOBODY, NOBODY)
        repair(stopped)
        assert {path.stat().st_uid for path in stopped.data.rglob("*")} == {NOBODY}
        assert os.geteuid() == 0
