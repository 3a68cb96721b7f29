"""The member list offers a local client only plain URLs to which it can safely send a password."""

import pytest

from coordd_agent.etcd.endpoints import Peer, usable_peers


@pytest.mark.parametrize(
    ("host", "is_listed"),
    [("127.0.0.2", True), ("::1", True), ("localhost", True), ("169.254.7.7", False), ("fe80::7", False)],
)
def test_link_local_address_is_not_trusted_as_this_host(host: str, is_listed: bool) -> None:
    peer = Peer("other", f"http://[{host}]:2379" if ":" in host else f"http://{host}:2379", host)
    assert bool(usable_peers([peer], (), is_local_client=True, has_access_control=True)) == is_listed
    assert usable_peers([peer], (), is_local_client=True, has_access_control=False) == [peer]
    assert usable_peers([peer], (), is_local_client=False, has_access_control=False) == []
