"""The part of the recorded story in which join tokens name the policies of their agents, from level 18."""

from coordd.access.builtin import JOIN, SCOPED_JOIN, SCOPED_JOIN_ONCE
from coordd.messages import acl as a
from coordd.messages import command as c

_HOSTS = a.Grants(("hosts18",))

STORY: list[c.Command] = [
    a.AclSetPolicy("p-hosts18", "hosts18", '{"service": {"shop": "write"}}'),
    a.AclSetToken("j18-once", b"\xa0" * 32, grants=_HOSTS, method=SCOPED_JOIN_ONCE, is_scoped_join=True),
    a.AclSetToken("j18", b"\xa1" * 32, grants=_HOSTS, method=SCOPED_JOIN, is_scoped_join=True),
    a.AclSetToken("j18-changed", b"\xa2" * 32, grants=_HOSTS, method=JOIN),
    a.AclEnrol("e18-1", b"\xa3" * 32, "shop1", "dc1", by="j18-once"),
    a.AclEnrol("e18-2", b"\xa4" * 32, "shop2", "dc1", by="j18-once"),  # used up
    a.AclEnrol("e18-2", b"\xa4" * 32, "shop2", "dc1", by="j18"),
    a.AclEnrol("e18-3", b"\xa5" * 32, "shop3", "dc1", by="j18-changed"),  # refused
    a.AclRemovePolicy("p-hosts18"),
    a.AclEnrol("e18-3", b"\xa5" * 32, "shop3", "dc1", by="j18"),  # its policies are gone
]
