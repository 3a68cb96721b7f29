"""Tests that startup detects a key file, configuration file or data directory of another server or cluster."""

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


def test_matching_files_are_accepted() -> None:
    require_listed_key(settings(), OURS.public)
    require_membership(settings(), ME, OURS.public, None)
    require_membership(settings(), ME, OURS.public, remembered(OURS.public))


def test_key_file_of_another_server_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"servers\[0\]\.public_key of alpha is"):
        require_listed_key(settings(listed=OTHERS.public), OURS.public)


def test_member_must_use_the_key_that_the_cluster_knows() -> None:
    with pytest.raises(ConfigError, match="the cluster knows alpha by"):
        require_membership(settings(), ME, OURS.public, remembered(OTHERS.public))


def test_key_unknown_to_the_data_dir_is_checked_by_the_members_or_the_file() -> None:
    """The server lost its key pair, and was down while the cluster accepted its new key."""
    known = remembered(OTHERS.public)
    other = Member(make_server_id("beta", "1" * 32), "127.0.0.1:3", "127.0.0.1:4", generate().public, True)
    require_membership(settings(), ME, OURS.public, structs.replace(known, members=(*known.members, other)))
    entry = MovedServer(name="alpha", raft_address="127.0.0.1:1", client_address="127.0.0.1:2", public_key=OURS.public)
    require_membership(dataclasses.replace(settings(), moved=(entry,)), ME, OURS.public, known)


def test_member_may_start_with_its_announced_next_key() -> None:
    new = generate()
    known = remembered(OTHERS.public)
    changing = structs.replace(known, members=(structs.replace(known.members[0], next_key=new.public),))
    for key in (OTHERS.public, new.public):
        require_membership(settings(), ME, key, changing)
    with pytest.raises(ConfigError, match="the cluster knows alpha by"):
        require_membership(settings(), ME, OURS.public, changing)


def test_removed_server_may_use_any_key() -> None:
    require_membership(settings(), make_server_id("alpha", "1" * 32), OURS.public, remembered(OTHERS.public))


def test_data_dir_of_another_cluster_is_refused() -> None:
    with pytest.raises(ConfigError, match="belongs to cluster 'prod', but cluster_name is 'test'"):
        require_membership(settings(cluster="test"), ME, OURS.public, remembered(OURS.public))


@pytest.mark.slow
def test_process_with_another_servers_key_exits_and_creates_nothing(tmp_path: Path) -> None:
    write_key_file(tmp_path / "key", OURS)
    (tmp_path / "server.toml").write_text(
        'name = "alpha"\ncluster_name = "prod"\ndata_dir = "data"\nkey_file = "key"\n'
        'raft_address = "127.0.0.1:1"\nclient_address = "127.0.0.1:2"\n'
        '[[servers]]\nname = "alpha"\nraft_address = "127.0.0.1:1"\nclient_address = "127.0.0.1:2"\n'
        f"public_key = '{OTHERS.public}'\n"
    )
    program = "from coordd.server.main import main; main()"
    command = [sys.executable, "-c", program, "--config", str(tmp_path / "server.toml")]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 2
    assert "one of them belongs to another server" in process.stderr
    assert not (tmp_path / "data").exists()


def test_removal_is_seen_even_if_all_changes_arrive_at_once() -> None:
    """A lagging server may get its addition and its removal in one message."""
    member = Member(ME, "127.0.0.1:1", "127.0.0.1:2", OURS.public, voter=True)
    with_us = Configuration("c", "prod", (member,))
    without = Configuration("c", "prod", ())
    assert was_removed(ME, [with_us, without])
    assert not was_removed(ME, [])
    assert not was_removed(ME, [with_us])
    assert not was_removed(ME, [without]), "not a member yet"
    assert not was_removed(ME, [without, with_us])
    assert not was_removed(ME, [with_us, without, with_us]), "added again"


def test_inaccessible_key_file_is_named(tmp_path: Path) -> None:
    """An overlong name fails like a directory without search permission, but for root too."""
    config, name = tmp_path / "server.toml", "k" * 300
    config.write_text(
        f'name = "s1"\ncluster_name = "prod"\nsecret = "{ClusterSecret.generate()}"\njoin = ["s1"]\nkey_file = "{name}"\n'
    )
    error = f"key file {tmp_path / name} can't be read: File name too long"
    with pytest.raises(ConfigError, match=re.escape(error)):
        own_key_pair(load(ServerSettings, config))
    command = [sys.executable, "-c", "from coordd.server.main import main; main()", "--check", "--config", str(config)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (process.returncode, error in process.stderr, "Traceback" in process.stderr) == (2, True, False)


def test_server_with_a_secret_generates_its_key_pair_once(tmp_path: Path) -> None:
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
    with pytest.raises(ConfigError, match="can't be read"):  # the cluster knows the lost key
        own_key_pair(loaded)


def test_check_before_the_first_start_needs_no_key_file_with_a_secret(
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


def test_server_keeps_its_name_while_the_host_name_is_unset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The host name may be set late after a boot, and install.md's file has no `name`."""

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
