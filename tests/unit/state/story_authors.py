"""Commands for the recorded log of level 18: authors in the timeline, and rows for changes of access."""

from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages.timeline import Before

AUTHOR = "author18"
"""The accessor for the header of each entry of `STORY`. The first command creates that token."""

STORY: list[c.Command] = [
    a.AclSetToken(AUTHOR, b"\x81" * 32, "author-18", method="builtin/named"),
    c.Register("authored18", "10.1.18.1", services=(c.ServiceDefinition("a18", "a18"),)),
    c.Deregister("authored18"),
    *(a.AclSetPolicy("p18", name, "{}") for name in ("first18", "first18", "renamed18")),
    *(a.AclSetRole("r18", name) for name in ("first18", "first18", "renamed18")),
    *(a.AclSetToken("t18", b"\x82" * 32, "first18"), *2 * [a.AclSetToken("t18", b"", "renamed18")]),
    *(a.AclSetMethod("m18", "jwt", description) for description in ("", "", "changed")),
    *(a.AclSetBindingRule("b18", "m18", "role", role) for role in ("first18", "first18", "renamed18")),
    a.AclRemoveBindingRule("b18"),
    a.AclRemoveRole("r18"),
    a.AclRemovePolicy("p18"),
    c.AclDeleteToken("t18"),
    c.BringPast(1, (Before(1, "policy", "p", "created", accessor="a", author="ci", place=1),)),
    c.BringPast(2, (Before(2, "node", "n", "joined", "n", accessor="a", author="ci", place=1 << 16),)),
    c.BringPast(1, (Before(3, "role", "r", "created", place=1), Before(4, "odd", "", ""))),
    c.BringPast(1, (Before(3, "role", "r", "created", place=1),)),
    a.AclSetToken(AUTHOR, b"", "alice@example.com", method="m18"),
    c.AclDeleteToken(AUTHOR),  # a logout
    a.AclRemoveMethod("m18"),
]
