"""An ACL change wakes only the watches of the tokens that it affects."""

import pytest

from coordd.messages import command as c
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.client import Subscribe
from coordd.messages.query import KvGet, ResolveToken
from coordd.server.requests.watches import Watch
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.unit.server.acl_setup import ROOT, hashed, secured


class Watchers:
    """Subscriptions of the tokens "first" and "second", and an agent's subscription to changes."""

    def __init__(self, server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.server = server
        self.requests: dict[str, int] = {}
        for number, name in enumerate(("first", "second"), 1):
            self.write(c.AclPutPolicy(name, '{"key": {"a": "read"}}'))
            expires = int((server.wall + 100 * number) * 1e9)
            self.write(AclSetToken(name, hashed(name), grants=Grants((name,)), expires=expires))
            self.requests[name] = server.send(Subscribe(number, KvGet("a")), token=name)
        server.send(Subscribe(3, ResolveToken(with_changes=True)))
        server.advance(0.2)
        self.woken: set[str] = set()
        wake = server.clients.watches.wake

        def record(watch: Watch) -> None:
            self.woken.add(watch.token or "agent")
            wake(watch)

        monkeypatch.setattr(server.clients.watches, "wake", record)

    def write(self, command: c.Command) -> None:
        assert code(self.server.request(write(command), token=ROOT)) == "Written"

    def denied(self) -> set[str]:
        return {
            name for name, request in self.requests.items() if code(self.server.replies.to(request)[-1]) == "denied"
        }


@pytest.fixture
def watchers(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> Watchers:
    return Watchers(secured(make_server), monkeypatch)


def test_new_token_wakes_no_watch(watchers: Watchers) -> None:
    watchers.write(c.AclPutPolicy("new", "{}"))
    watchers.write(AclSetToken("new", hashed("new"), grants=Grants(("first",))))
    assert not watchers.woken


@pytest.mark.parametrize(
    "command", [c.AclDeleteToken("first"), c.AclPutPolicy("first", "{}"), c.AclPutToken("first", hashed("rotated"))]
)
def test_revocation_wakes_only_its_token_and_agents(watchers: Watchers, command: c.Command) -> None:
    watchers.write(command)
    assert watchers.woken == {"first", "agent"}
    assert watchers.denied() == {"first"}


def test_expiry_wakes_only_its_token(watchers: Watchers) -> None:
    watchers.server.wall += 150
    watchers.server.advance(0.2)
    assert watchers.woken == {"first"}
    assert watchers.denied() == {"first"}
