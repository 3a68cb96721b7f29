"""The entries of the recorded log for quotas, unique token names and the claims of logins (feature level 19)."""

from coordd.access.builtin import NAMED
from coordd.messages import command as c
from coordd.messages.acl import AclSetToken, Grants, LoginClaims, ServiceIdentity
from coordd.messages.key_quotas import RemoveQuota, SetQuota

_MIB = 1 << 20
_LONG_NAME = "q/" + "n" * 1_000
_CLAIMS = LoginClaims({"user": "ann"}, {"groups": ("dev",)}, granted=(("service", "web"),))

STORY: list[c.Command] = [
    SetQuota("", _MIB),
    SetQuota("q/", 1),
    c.KvPut("q/1", bytes(_MIB // 2)),
    SetQuota("q/", _MIB),
    SetQuota("q/a/", _MIB),
    c.KvPut("q/2", bytes(_MIB // 2 - 1_000)),
    c.KvPut(_LONG_NAME, b""),  # refused
    c.CreateSession("q", "", ttl_ms=20_000, node_checks=()),
    c.KvPut(_LONG_NAME, b"", acquire="q"),  # uses the reserve for locks
    c.KvDeleteTree("q/"),
    c.DestroySession("q"),
    *[RemoveQuota("q/")] * 2,
    SetQuota("kept/", _MIB),
    AclSetToken("named1", b"\x83" * 32, "ci", method=NAMED),
    AclSetToken("named2", b"\x84" * 32, "ci", method=NAMED),  # refused
    AclSetToken("login", b"\x85" * 32, grants=Grants(services=(ServiceIdentity("web"),)), method="sso", claims=_CLAIMS),
    AclSetToken("login", b"", method="sso"),  # keeps the claims
    c.AclDeleteToken("login"),
    AclSetToken("login2", b"\x86" * 32, method="sso", claims=_CLAIMS),
    AclSetToken("large", b"\x87" * 32, method="sso", claims=LoginClaims({"user": "a" * 32_768}, {})),  # refused
]
