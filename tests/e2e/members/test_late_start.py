"""A server starts before its host has its address, or has mounted its secret."""

import subprocess
from pathlib import Path

import pytest

from coordd.testing.programs import LocalServer
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.processes


@pytest.mark.needs("mounts", "ip")
@pytest.mark.parametrize(
    ("setting", "host"),
    [("raft_address", "10.9.9.2"), ("client_address", "[fd00::2]"), ("health_address", "10.9.9.2")],
)
def test_server_waits_for_its_address(tmp_path: Path, setting: str, host: str) -> None:
    server = LocalServer(tmp_path, "s1", (8310, 8311))
    server.wrapper = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    server.configure(
        "c",
        {"servers": [server.entry]} if setting == "health_address" else {"secret": "0" * 64, "join": ["s2=127.0.0.2"]},
    )
    lines = [line for line in server.config.read_text().splitlines() if not line.startswith(setting)]
    server.config.write_text("\n".join([f'{setting} = "{host}:9000"', *lines]))
    server.start()
    try:
        wait_for(lambda: server.check_alive() or "can't listen yet" in server.log, "the warning")
        assert f"this host does not have the address {host.strip('[]')}" in server.log
        add = ["ip", "address", "add", host.strip("[]"), "dev", "lo"]
        subprocess.run(["nsenter", "--target", str(server.pid), "--net", *add], check=True, timeout=TIMEOUT_S)
        server.wait_ready()
    finally:
        server.stop()


@pytest.mark.parametrize("setting", ["secret_file", "key_file"])
def test_missing_file_is_temporary_if_the_server_has_used_it(tmp_path: Path, setting: str) -> None:
    raft, client, join = own_ports(3)
    server, secret = LocalServer(tmp_path, "s1", (raft, client)), tmp_path / "secret"
    (mount := tmp_path / "mount").mkdir()
    server.key_file = server.key_file.rename(mount / "key")
    own = f"127.0.0.1:{join}"
    alone = {"join": [f"s1={own}"], "expect": 1, "auto_bootstrap": True}
    server.configure("c", {"secret_file": secret, "join_listen_address": own, **alone})
    server.start()
    assert server.process.wait(TIMEOUT_S) == 2  # at the first start, the setting is probably wrong
    secret.write_text("0" * 64)
    server.start()
    try:
        server.wait_ready()
    finally:
        server.stop()
    {"secret_file": secret, "key_file": server.key_file}[setting].unlink()
    server.start()
    assert server.process.wait(TIMEOUT_S) == 4
    assert f"{setting} {tmp_path}" in server.log
