"""Key file, configuration file and data folder of different servers or clusters are told apart at the start."""

import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec import structs

from coordd.errors import ConfigError, InUseError
from coordd.server.main import _check
from coordd.server.members.identity_check import (
    own_key_pair,
    require_listed_key,
    require_membership,
    require_own_name,
    was_removed,
)
from coordd.server.settings import MovedServer, ServerEntry, ServerSettings
from coordd.settings.config import load
from coordd.storage.identity import new_identity, write_identity
from coordd.transport.security import ClusterSecret, generate, write_key_file
from coordd.types import Configuration, Member, make_server_id

OURS, OTHERS = generate(), generate()
ME = make_server_id("alpha", "0" * 32)


def settings(directory: Path = Path("/nowhere"), *, listed: str = OURS.public, cluster: str = "prod") -> ServerSettings:
    entry = ServerEntry(name="alpha", raft_address="127.0.0.1:1", client_address="127.0.0.1:2", public_key=listed)
    return ServerSettings(
        name="alpha",
        cluster_name=cluster,
        data_dir=directory / "data",
        key_file=directory / "key",
        raft_address="127.0.0.1:1",
        client_address="127.0.0.1:2",
        servers=(entry,),
    )


def remembered(key: str, cluster: str = "prod") -> Configuration:
    return Configuration("id", cluster, (Member(ME, "127.0.0.1:1", "127.0.0.1:2", key, True),))


def test_what_belongs_together_starts() -> None:
    require_listed_key(settings(), OURS.public)
    require_membership(settings(), ME, OURS.public, None)
    require_membership(settings(), ME, OURS.public, remembered(OURS.public))


def test_the_key_file_of_another_server_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"servers\[0\]\.public_key of alpha is"):
        require_listed_key(settings(listed=OTHERS.public), OURS.public)


def test_a_member_keeps_the_key_by_which_the_cluster_knows_it() -> None:
    with pytest.raises(ConfigError, match="the cluster knows alpha by"):
        require_membership(settings(), ME, OURS.public, remembered(OTHERS.public))


def test_key_unknown_to_the_data_dir_is_checked_by_the_members_or_the_file() -> None:
    """A server whose key pair was lost was down while it got another one."""
    known = remembered(OTHERS.public)
    other = Member(make_server_id("beta", "1" * 32), "127.0.0.1:3", "127.0.0.1:4", generate().public, True)
    require_membership(settings(), ME, OURS.public, structs.replace(known, members=(*known.members, other)))
    entry = MovedServer(name="alpha", raft_address="127.0.0.1:1", client_address="127.0.0.1:2", public_key=OURS.public)
    require_membership(dataclasses.replace(settings(), moved=(entry,)), ME, OURS.public, known)


def test_a_member_may_start_with_the_key_that_was_announced_for_it() -> None:
    new = generate()
    known = remembered(OTHERS.public)
    changing = structs.replace(known, members=(structs.replace(known.members[0], next_key=new.public),))
    for key in (OTHERS.public, new.public):
        require_membership(settings(), ME, key, changing)
    with pytest.raises(ConfigError, match="the cluster knows alpha by"):
        require_membership(settings(), ME, OURS.public, changing)


def test_a_server_that_was_removed_has_no_key_to_keep() -> None:
    require_membership(settings(), make_server_id("alpha", "1" * 32), OURS.public, remembered(OTHERS.public))


def test_data_dir_of_another_cluster_is_refused() -> None:
    with pytest.raises(ConfigError, match="belongs to cluster 'prod', but cluster_name is 'test'"):
        require_membership(settings(cluster="test"), ME, OURS.public, remembered(OURS.public))


def test_a_process_under_another_servers_key_ends_and_leaves_nothing(tmp_path: Path) -> None:
    write_key_file(tmp_path / "key", OURS)
    (tmp_path / "server.toml").write_text(
        'name = "alpha"\ncluster_name = "prod"\ndata_dir = "data"\nkey_file = "key"\n'
        'raft_address = "127.0.0.1:1"\nclient_address = "127.0.0.1:2"\n'
        '[[servers]]\nname = "alpha"\nraft_address = "127.0.0.1:1"\nclient_address = "127.0.0.1:2"\n'
        f"public_key = '{OTHERS.public}'\n"
    )
    program = "from coordd.server.main import main; main()"
    command = [sys.executable, "-c", program, "--config", str(tmp_path / "server.toml")]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert ended.returncode == 2
    assert "one of them belongs to another server" in ended.stderr
    assert not (tmp_path / "data").exists()


def test_removal_is_seen_even_if_all_changes_arrive_at_once() -> None:
    """A server that lags gets its first membership and its last in one message."""
    member = Member(ME, "127.0.0.1:1", "127.0.0.1:2", OURS.public, voter=True)
    with_us = Configuration("c", "prod", (member,))
    without = Configuration("c", "prod", ())
    assert was_removed(ME, [with_us, without])
    assert not was_removed(ME, [])
    assert not was_removed(ME, [with_us])
    assert not was_removed(ME, [without]), "not a member yet"
    assert not was_removed(ME, [without, with_us])
    assert not was_removed(ME, [with_us, without, with_us]), "added again"


def test_a_key_file_that_can_not_be_looked_for_is_named(tmp_path: Path) -> None:
    """As in a folder that may not be entered, which root may."""
    config, name = tmp_path / "server.toml", "k" * 300
    config.write_text(
        f'name = "s1"\ncluster_name = "prod"\nsecret = "{ClusterSecret.generate()}"\njoin = ["s1"]\nkey_file = "{name}"\n'
    )
    fault = f"key file {tmp_path / name} can't be read: File name too long"
    with pytest.raises(ConfigError, match=re.escape(fault)):
        own_key_pair(load(ServerSettings, config))
    command = [sys.executable, "-c", "from coordd.server.main import main; main()", "--check", "--config", str(config)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, fault in ended.stderr, "Traceback" in ended.stderr) == (2, True, False)


def test_a_server_with_a_secret_makes_its_key_pair_once(tmp_path: Path) -> None:
    config = tmp_path / "server.toml"
    config.write_text(
        f'name = "s1"\ncluster_name = "prod"\ndata_dir = "data"\nraft_address = "10.0.0.1:1"\nclient_address = "10.0.0.1:2"\n'
        f'secret = "{ClusterSecret.generate()}"\njoin = ["s1"]\nexpect = 1\n'
    )
    loaded = load(ServerSettings, config)
    pair = own_key_pair(loaded)
    assert own_key_pair(loaded) == pair
    assert loaded.key_file == tmp_path / "data" / "server.key"
    assert loaded.key_file.stat().st_mode & 0o777 == 0o600
    loaded.key_file.unlink()
    (tmp_path / "data" / "raft.db").touch()
    with pytest.raises(ConfigError, match="can't be read"):  # the cluster knows the server by the lost one
        own_key_pair(loaded)


def test_a_check_before_the_first_start_needs_no_key_of_a_server_with_a_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config, secret = tmp_path / "server.toml", tmp_path / "secret"
    config.write_text(
        'name = "s1"\ncluster_name = "prod"\ndata_dir = "data"\nraft_address = "10.0.0.1:1"\nclient_address = "10.0.0.1:2"\n'
        'secret_file = "secret"\njoin = ["s1"]\nexpect = 1\n'
    )
    for text, code in {"too short": 2, ClusterSecret.generate(): 0}.items():
        secret.write_text(text)
        assert _check(load(ServerSettings, config), [], with_files=True) == code
    assert not (tmp_path / "data").exists()
    assert "64 hexadecimal digits" in capsys.readouterr().err


def test_a_server_keeps_its_name_while_the_host_has_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a boot the name may come late, and it is not in the file: install.md leaves it out."""

    def on(host: str) -> ServerSettings:
        monkeypatch.setattr("socket.gethostname", lambda: host)
        names = ("alpha", "beta", "gamma")
        return ServerSettings(cluster_name="prod", expect=3, join=names, secret="5" * 64, data_dir=tmp_path)

    with pytest.raises(InUseError, match="called localhost, which is not one of alpha, beta, gamma"):
        require_own_name(on("localhost"))
    require_own_name(on("beta.example.com"))
    write_identity(tmp_path, new_identity("beta"))
    for host in ("localhost", "localhost.localdomain", "(none)", "beta"):
        assert on(host).name == "beta"
        require_own_name(on(host))
    with pytest.raises(InUseError, match=r'belongs to server beta, and this host is called alpha: .* name = "beta"'):
        require_own_name(on("alpha"))
