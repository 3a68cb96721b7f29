"""The entries of the recorded log for the owners of sessions on nodes (feature level 18)."""

from coordd.messages import acl as a
from coordd.messages import command as c


def _session(name: str, owner: str) -> c.CreateSession:
    return c.CreateSession(name, "owners", lock_delay_ms=0, node_checks=(), owner=owner)


STORY: list[c.Command] = [
    c.Register("owners", "10.1.0.18"),
    _session("owned1", "owner1"),
    _session("owned1", "owner2"),  # refused: the session keeps its owner
    _session("unowned", ""),
    c.Transaction((c.Step(change=_session("owned2", "owner2")),)),
    a.AclSetToken("owners-join", b"\x7e" * 32, method="builtin/join"),
    a.AclEnrol("owner1", b"\x7f" * 32, "owners-host", "dc1", by="owners-join"),  # refused: it would inherit a session
    c.DestroySession("owned1"),
    c.Deregister("owners"),
]
