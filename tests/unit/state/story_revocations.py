"""The entries of the recorded log for revoked sessions and former passwords (feature level 19)."""

from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages.lock import WantedLock


def _holder(session: str, lock: WantedLock, node: str = "", lock_delay_ms: int = 0) -> list[c.Command]:
    return [
        c.CreateSession(session, node, ttl_ms=20_000, lock_delay_ms=lock_delay_ms, node_checks=()),
        c.AcquireLocks(session, (lock,), wait_ms=60_000),
    ]


_ALONE, _SLOT = WantedLock("revoked"), WantedLock("revoked-slots", places=1)

STORY: list[c.Command] = [
    c.Register("revoked", "10.1.0.19"),
    *_holder("revoked1", _ALONE, lock_delay_ms=2_000),
    *_holder("revoked2", _SLOT, node="revoked"),
    *_holder("revoked3", _ALONE),
    c.DestroySession("revoked1"),
    c.ReleaseLocks("revoked1", ("revoked",)),  # only the lock delay remains
    c.Deregister("revoked"),
    c.ForceLockRelease("revoked-slots", "its host is gone", end_delay=True),
    c.ForceLockRelease("revoked-slots", "again", end_delay=True),  # refused: there is no delay
    a.AclSetToken("former", b"\x81" * 32, "ann", method="builtin/etcd-user", cas=0),
    c.AclPutToken("former", b"\x82" * 32, (), "ann"),
    c.AclPutToken("former", b"\x81" * 32, (), "ann"),  # the first password again
    c.AclDeleteToken("former"),
    c.DestroySession("revoked3"),
]
