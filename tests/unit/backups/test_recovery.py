"""A new cluster from what one survivor has: who is chosen, what is refused, and what is written."""

import os
import tempfile
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.backups.recovery import DirectoryContent, Survivor, force_new_cluster, inspect_server, plan
from coordd.errors import ConflictError, CoorddError, InUseError, InvalidError, NotFoundError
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


class Disk:
    """The folder of server s1, stopped, with a log of five entries."""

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

    def look(self) -> DirectoryContent:
        return inspect_server(self.config)

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.data.iterdir() if path.is_file()}


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path)


# --- looking ----------------------------------------------------------------------------------------------------------


def test_inspection_reports_the_contents_and_changes_nothing(disk: Disk) -> None:
    before = disk.files()
    found = disk.look()
    assert (str(found.end), found.committed, found.written) == ("s1/3/5", 4, "2023-11-14 22:13:20 UTC")
    assert (found.configuration, found.damage) == (disk.configuration, "")
    assert Survivor.parse(str(found.end)) == found.end
    assert disk.files() == before


def test_a_groups_server_is_looked_at_like_any_other(tmp_path: Path) -> None:
    directory = tmp_path / "groups" / "metrics-7"
    directory.mkdir(parents=True)
    disk = Disk(directory)
    first = '[first_cluster]\nname = "main"\ncluster_id = "c1"\ntoken = "t"\nservers = []\n'
    disk.config.write_text(disk.config.read_text() + first)
    assert disk.look().configuration == disk.configuration


def test_only_the_data_dir_of_a_stopped_member_is_accepted(disk: Disk, tmp_path: Path) -> None:
    store = LogStore.open(disk.data, "s1")
    with pytest.raises(InUseError):
        disk.look()
    store.close()
    disk.data.rename(tmp_path / "gone")
    with pytest.raises(NotFoundError, match="nothing of this server is left"):
        disk.look()
    LogStore.open(disk.data, "s1").close()
    with pytest.raises(NotFoundError, match="belongs to no cluster"):
        disk.look()


def test_removed_server_is_not_a_survivor(disk: Disk) -> None:
    without = msgspec.structs.replace(disk.configuration, members=disk.configuration.members[1:])
    store = LogStore.open(disk.data, "s1")
    entry = LogSlice(6, [encode_configuration(without)], ((6, 3),))
    store.write([LogWrite(1, HardState(3, None, 4), entry)])
    store.close()
    with pytest.raises(ConflictError, match="was removed"):
        disk.look()


# --- deciding ---------------------------------------------------------------------------------------------------------


def five(disk: Disk) -> DirectoryContent:
    """As if s1 were one of five."""
    members = (*disk.configuration.members, other(4), other(5))
    return msgspec.structs.replace(
        disk.look(), configuration=msgspec.structs.replace(disk.configuration, members=members)
    )


@pytest.mark.parametrize(("end", "chosen"), [("s2/2/99", "s1"), ("s2/3/4", "s1"), ("s2/3/6", "s2"), ("s2/4/2", "s2")])
def test_the_log_with_the_later_term_is_newer_then_the_longer_one(disk: Disk, end: str, chosen: str) -> None:
    found = five(disk)
    decided = plan(found, [found.end, Survivor.parse(end)])
    assert (decided.chosen, decided.lost) == (chosen, ("s3", "s4", "s5"))


def test_plan_omits_old_keys_if_emptied_servers_generate_new_ones(disk: Disk) -> None:
    own = disk.config.read_text().partition("[join]")[0]
    disk.config.write_text(f'{own}secret_file = "secret"\njoin = ["s2", "s3"]\n')
    content = disk.look()
    host, step = plan(content, [content.end]).steps[5]
    assert host == "s1"
    assert step.startswith("run the `add-peer` command from the log of s2;")
    assert force_new_cluster(content).is_dir()


def test_plan_omits_old_keys_that_were_lost_with_the_data_directories(disk: Disk) -> None:
    disk.config.write_text(disk.config.read_text().replace('key_file = "key"', f'key_file = "{disk.data}/key"'))
    content = disk.look()
    steps = [step for _, step in plan(content, [content.end]).steps]
    assert "keygen generate" in steps[4]
    assert steps[5] == "run the `add-peer` command from the log of s2"


def test_plan_for_a_raft_group_adds_no_servers(disk: Disk) -> None:
    content = msgspec.structs.replace(disk.look(), joining="group")
    assert [step for _, step in plan(content, [content.end]).steps if "add-peer" in step] == []


def test_the_plan_names_hosts_and_commands_in_order(disk: Disk) -> None:
    found = disk.look()
    decided = plan(found, [found.end])
    assert [host for host, _ in decided.steps] == ["s2", "s3", "s1", "s1", "s2", "s1", "s3", "s1"]
    assert decided.steps[2][1] == "coordctl operator recover s1/3/5 --write"
    assert "add-peer s2 --raft 10.0.0.2:8310 --client 10.0.0.2:8311" in decided.steps[5][1]
    assert "after entry 5 of term 3 is lost" in decided.may_be_lost[0]
    assert "Entries after 4 may never have been acknowledged" in decided.may_be_lost[2]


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
    disk: Disk, survivors: tuple[str, ...], text: str
) -> None:
    with pytest.raises(CoorddError, match=text):
        plan(disk.look(), [Survivor.parse(one) for one in survivors])


@pytest.mark.parametrize("text", ["", "s1", "s1/3", "s1/3/x", "/3/4", "s1/3/4/5", "s1/-1/4"])
def test_a_survivor_is_written_as_it_was_shown(text: str) -> None:
    with pytest.raises(InvalidError):
        Survivor.parse(text)


# --- writing ----------------------------------------------------------------------------------------------------------


def reopened(disk: Disk) -> tuple[identities.Identity, Configuration | None, Term]:
    store = LogStore.open(disk.data, "s1")
    recovered = store.recover()
    store.close()
    assert not recovered.forgot
    assert recovered.tail.last == 7
    return store.identity, recovered.newest_configuration, recovered.last_term


def test_rule_75_76_the_new_cluster_and_its_server_have_new_identities(disk: Disk) -> None:
    before, found = disk.files(), disk.look()
    kept = force_new_cluster(found)
    assert {path.name: path.read_bytes() for path in kept.iterdir()} == {
        name: content for name, content in before.items() if name != "lock"
    }
    identity, configuration, term = reopened(disk)
    assert configuration is not None
    assert identity.server not in (found.member.id, "")
    assert identity.cluster_id == configuration.cluster_id != "old"
    assert configuration.voters == (identity.server,) == tuple(m.id for m in configuration.members)
    assert term == 4, "of no leader that there ever was"


def test_passwords_of_etcd_users_keep_working(disk: Disk) -> None:
    """They are salted with the old cluster's id, which a state below feature level 7 does not hold."""
    force_new_cluster(disk.look())
    store = LogStore.open(disk.data, "s1")
    tail = store.recover().tail
    store.close()
    terms = [term for (begin, term), (end, _) in pairwise((*tail.runs, (tail.last + 1, 0))) for _ in range(begin, end)]
    machine = Machine.open(":memory:")
    machine.apply(1, list(zip(terms, tail.entries, strict=True)))
    told = machine.query(ResolveToken(), ALLOW_ALL).value
    assert isinstance(told, TokenRules)
    assert told.salt == "old"
    assert machine.feature_level == 7, "a higher level would end the hold of an upgrade"
    machine.close()


def test_interrupted_it_is_done_again(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    def killed(*given: object) -> None:
        raise KeyboardInterrupt

    found = disk.look()
    with monkeypatch.context() as patched:
        patched.setattr("coordd.backups.recovery._append", killed)
        with pytest.raises(KeyboardInterrupt):
            force_new_cluster(found)
    assert force_new_cluster(disk.look()).name == "before-recovery-2"
    identity, configuration, _ = reopened(disk)
    assert configuration is not None
    assert configuration.voters == (identity.server,)


def test_what_is_damaged_or_has_changed_is_refused_as_it_is(disk: Disk) -> None:
    found = disk.look()
    before = disk.files()
    with pytest.raises(ConflictError, match="has changed"):
        force_new_cluster(msgspec.structs.replace(found, committed=3))
    Machine.open(str(disk.data / "state-0-a.db")).close()
    state = disk.data / "state-0-a.db"
    state.write_bytes(state.read_bytes()[:5000])
    with pytest.raises(ConflictError, match="choose the next newest"):
        force_new_cluster(disk.look())
    assert {name: content for name, content in disk.files().items() if not name.startswith("state")} == before


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    "repair", [lambda disk: force_new_cluster(disk.look()), lambda disk: discard_log(disk.data, "s1")]
)
def test_what_root_does_leaves_files_that_the_server_can_open(repair) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)  # pytest's own folders are closed to others
        disk = Disk(directory)
        for path in (disk.data, *disk.data.iterdir()):
            os.chown(path, NOBODY, NOBODY)
        repair(disk)
        assert {path.stat().st_uid for path in disk.data.rglob("*")} == {NOBODY}
        assert os.geteuid() == 0
