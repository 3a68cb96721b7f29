"""etcd's users and roles, including calls that are cancelled between two of their writes."""

import asyncio
import itertools
from typing import Any

import pytest

from coordd.access.builtin import ETCD_USER
from coordd.access.consul_rules import rules_of
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken, Grants, NodeIdentity, ServiceIdentity
from coordd.messages.client import ReplyBody, Request
from coordd.messages.command import Command, RegisterClient
from coordd.messages.query import ListTokens, Tokens
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.etcd.passwords import derive_secret
from coordd_cli.access import backup_policy
from tests.support.state.exported import export_of, restore
from tests.unit.agent.etcd.served import EtcdApi, enable_auth
from tests.unit.agent.support.cluster import SETTLE_S
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.proxy import command_of

pytestmark = pytest.mark.slow


MAX_STEPS = 12


async def add_user(etcd: EtcdApi, user: str, role: str, permission: dict[str, Any]) -> None:
    await etcd.call("RoleAdd", name=role)
    await etcd.call("RoleGrantPermission", name=role, perm=permission)
    await etcd.call("UserAdd", name=user, password="a")
    await etcd.call("UserGrantRole", user=user, role=role)


async def is_interrupted(etcd: EtcdApi, step: int, name: str, token: str = "", /, **fields: Any) -> bool:
    """Call a method, and cancel it before the reply to its write number `step`. Return False if it has fewer writes."""
    call, writes = asyncio.ensure_future(etcd.call(name, token, **fields)), itertools.count()

    def cancel(request: Request, reply: ReplyBody) -> ReplyBody:
        if not isinstance(command_of(request), RegisterClient | None) and next(writes) == step:
            call.cancel()
        return reply

    etcd.proxy.on_reply = cancel
    await asyncio.wait([call])
    await asyncio.sleep(SETTLE_S)
    etcd.proxy.on_reply = None
    if call.cancelled():
        return True
    call.result()
    return False


async def test_interrupted_auth_enable_never_locks_out_root(start_cluster: StartCluster) -> None:
    for step in range(MAX_STEPS):
        etcd = EtcdApi(await start_cluster())
        await etcd.root()
        interrupted = await is_interrupted(etcd, step, "AuthEnable")
        root = ""
        if (await etcd.call("AuthStatus")).enabled:
            root = await etcd.login("root", "r")
        await etcd.call("AuthEnable", root)
        root = await etcd.login("root", "r")
        assert list((await etcd.call("UserList", root)).users) == ["root"]
        tokens = await Caller(etcd.backend, root).read(ListTokens(), Tokens)
        assert [token.description for token in tokens.tokens] == ["root"], "nothing is left of the first call"
        if not interrupted:
            assert step > 1
            return
    pytest.fail("AuthEnable has more than MAX_STEPS writes")


async def test_password_change_is_atomic_and_keeps_leases(etcd: EtcdApi) -> None:
    await etcd.root()
    await etcd.call("RoleAdd", name="web")
    await etcd.call("UserAdd", name="ann", password="old")
    await etcd.call("UserGrantRole", user="ann", role="web")
    await etcd.call("AuthEnable")
    root, before = await etcd.login("root", "r"), await etcd.login("ann", "old")
    lease = (await etcd.call("LeaseGrant", before, TTL=60)).ID
    assert await is_interrupted(etcd, 0, "UserChangePassword", root, name="ann", password="new")
    after = await etcd.login("ann", "new")
    with pytest.raises(EtcdError, match="authentication failed"):
        await etcd.login("ann", "old")
    with pytest.raises(EtcdError, match="invalid auth token"):
        await etcd.call("LeaseRevoke", before, ID=lease)
    await etcd.call("LeaseRevoke", after, ID=lease)


async def test_password_change_removes_duplicate_tokens_of_an_older_version(etcd: EtcdApi) -> None:
    """The duplicates must go even if the new password equals that of one of them."""
    for accessor, password in (("first", "old"), ("second", "new")):
        secret = hash_of(derive_secret("c1", "ann", password))
        etcd.state.done(AclSetToken(accessor, secret, "ann", method=ETCD_USER))
    await etcd.call("UserChangePassword", name="ann", password="old")
    tokens = await Caller(etcd.backend, "").read(ListTokens(), Tokens)
    assert [token.accessor for token in tokens.tokens] == ["second"]


async def test_lease_from_before_auth_is_usable_with_write_permission_on_its_keys(etcd: EtcdApi) -> None:
    await etcd.root()
    await add_user(etcd, "ann", "web", {"key": b"app", "permType": 2})
    of_all, hers = [(await etcd.call("LeaseGrant", TTL=60)).ID for _ in range(2)]
    await etcd.call("Put", key=b"other", lease=of_all)
    await etcd.call("Put", key=b"app", lease=hers)
    await etcd.call("AuthEnable")
    ann = await etcd.login("ann", "a")
    for method, fields in (("LeaseRevoke", {"ID": of_all}), ("Put", {"key": b"app", "lease": of_all})):
        with pytest.raises(EtcdError, match="permission denied"):
            await etcd.call(method, ann, **fields)
    await etcd.call("Put", ann, key=b"app", lease=hers)
    await etcd.call("LeaseRevoke", ann, ID=hers)


async def test_passwords_survive_a_restore_into_another_cluster(start_cluster: StartCluster) -> None:
    old, new = EtcdApi(await start_cluster()), EtcdApi(await start_cluster())
    await old.root()
    await old.call("AuthEnable")
    old.state.machine.commit()
    export = export_of(old.state.machine)
    restore(new.state, export.info, iter(export.next, b""))
    await new.login("root", "r")


async def test_change_whose_caller_disconnected_blocks_no_other(etcd: EtcdApi) -> None:
    await etcd.call("RoleAdd", name="web")
    await etcd.call("UserAdd", name="ann")
    for step in range(MAX_STEPS):
        if not await is_interrupted(etcd, step, "UserGrantRole", user="ann", role="web"):
            break
        async with asyncio.timeout(30):
            await etcd.call("UserRevokeRole", name="ann", role="web")
    assert step


async def test_concurrent_changes_are_all_kept(etcd: EtcdApi) -> None:
    roles = [f"r{number}" for number in range(8)]
    await asyncio.gather(*(etcd.call("RoleAdd", name=role) for role in roles))
    added = await asyncio.gather(*(etcd.call("UserAdd", name="ann") for _ in range(3)), return_exceptions=True)
    assert sum(isinstance(outcome, EtcdError) for outcome in added) == 2
    await asyncio.gather(*(etcd.call("UserGrantRole", user="ann", role=role) for role in roles))
    assert list((await etcd.call("UserGet", name="ann")).roles) == roles
    perms = [{"key": bytes((65 + number,))} for number in range(8)]
    await asyncio.gather(*(etcd.call("RoleGrantPermission", name="r0", perm=perm) for perm in perms))
    assert len((await etcd.call("RoleGet", role="r0")).perm) == 8


async def test_root_role_grants_management_until_revoked_or_deleted(etcd: EtcdApi) -> None:
    await etcd.root()
    for name in ("ann", "bob"):
        await etcd.call("UserAdd", name=name, password="a")
    await etcd.call("UserGrantRole", user="ann", role="root")
    await etcd.call("AuthEnable")
    ann = await etcd.login("ann", "a")
    await etcd.call("UserGrantRole", ann, user="bob", role="root")
    bob = await etcd.login("bob", "a")
    await etcd.call("UserRevokeRole", bob, name="ann", role="root")
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("UserList", ann)
    await etcd.call("AuthDisable", bob)
    await etcd.call("RoleDelete", role="root")
    await etcd.root_role()
    await etcd.call("AuthEnable")
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("UserList", bob)
    assert (await etcd.call("UserList", await etcd.login("root", "r"))).users


@pytest.mark.parametrize(
    ("command", "name"),
    [
        (AclSetPolicy("id", "app", '{"key": {"pw": "deny"}}'), "policy app"),
        (AclSetPolicy("id", "etcd-operator", '{"key": {"pw": "deny"}}'), "policy etcd-operator"),
        (AclSetRole("id", "readers", "", Grants(("builtin/global-read-only",))), "role readers"),
        (AclSetToken("t", hash_of("t"), grants=Grants(services=(ServiceIdentity("web"),))), "token t"),
    ],
)
async def test_auth_disable_is_refused_if_another_api_has_set_up_access(
    etcd: EtcdApi, command: Command, name: str
) -> None:
    token = await enable_auth(etcd)
    etcd.state.done(command)
    with pytest.raises(EtcdError, match=name):
        await etcd.call("AuthDisable", token)
    assert (await etcd.call("AuthStatus")).enabled


async def test_auth_disable_accepts_etcd_users_and_the_tokens_that_run_the_cluster(etcd: EtcdApi) -> None:
    await add_user(etcd, "ann", "team/web", {"key": b"a"})
    token = await enable_auth(etcd)
    etcd.state.done(AclSetToken("admin", hash_of("admin"), management=True))
    etcd.state.done(AclSetPolicy("id", backup_policy.POLICY, rules_of(backup_policy.RULES), backup_policy.RULES))
    etcd.state.done(AclSetToken("backups", hash_of("backups"), grants=Grants((backup_policy.POLICY,))))
    etcd.state.done(AclSetToken("h1", hash_of("h1"), grants=Grants(("builtin/agent",), (), (NodeIdentity("h1", ""),))))
    await etcd.call("AuthDisable", token)
    assert not (await etcd.call("AuthStatus")).enabled


async def test_role_delete_keeps_a_policy_with_rules_that_etcd_does_not_show(etcd: EtcdApi) -> None:
    token = await enable_auth(etcd)
    etcd.state.done(AclSetPolicy("id", "etcd-operator", '{"key": {"pw": "deny"}}'))
    with pytest.raises(EtcdError, match="coordctl acl policy"):
        await etcd.call("RoleDelete", token, role="operator")
    assert "operator" in (await etcd.call("RoleList", token)).roles


async def test_root_role_is_implicit_and_a_permission_needs_no_start_key(etcd: EtcdApi) -> None:
    await etcd.call("UserAdd", name="root", password="r")
    await etcd.call("UserGrantRole", user="root", role="root")
    await add_user(etcd, "ann", "web", {"range_end": b"b"})
    await etcd.call("AuthEnable")
    await etcd.call("Range", await etcd.login("ann", "a"), key=b"a")
    assert list((await etcd.call("RoleList", await etcd.login("root", "r"))).roles) == ["root", "web"]


async def test_token_of_a_user_without_a_password_is_not_guessable(etcd: EtcdApi) -> None:
    await etcd.root()
    await etcd.call("UserAdd", name="ann")
    await etcd.call("AuthEnable")
    secret = derive_secret("c1", "ann", "")
    with pytest.raises(EtcdError, match="invalid auth token"):
        await etcd.call("UserGet", secret, name="ann")


@pytest.mark.parametrize("role", ["web", "team/web", "team_2Fweb", "a b", "ünï", "-", "_", "etcd_", "%2F", "\n"])
async def test_roles_may_have_any_name(etcd: EtcdApi, role: str) -> None:
    await add_user(etcd, role, role, {"key": b"a"})
    assert list((await etcd.call("UserGet", name=role)).roles) == [role]
    assert list((await etcd.call("RoleList")).roles) == [role]


async def test_binary_key_ranges_can_be_granted(etcd: EtcdApi) -> None:
    await etcd.call("RoleAdd", name="web")
    wanted = [(b"a\0b", b"b"), (b"c\x7f", b"c\x80"), (b"c\xff", b"d"), (b"\x80", b"\xc0")]
    for key, end in wanted:
        await etcd.call("RoleGrantPermission", name="web", perm={"key": key, "range_end": end})
    shown = (await etcd.call("RoleGet", role="web")).perm
    assert [(permission.key, permission.range_end) for permission in shown] == wanted


async def test_hashed_password_alone_is_refused(etcd: EtcdApi) -> None:
    root = await enable_auth(etcd)
    for method, user in (("UserChangePassword", "root"), ("UserAdd", "ann")):
        with pytest.raises(EtcdError, match="hashedPassword is not supported"):
            await etcd.call(method, root, name=user, hashedPassword="aGFzaA==")
    assert list((await etcd.call("UserList", await etcd.login("root", "r"))).users) == ["root"]
    await etcd.call("UserChangePassword", root, name="root", password="new", hashedPassword="aGFzaA==")
    assert await etcd.login("root", "new")


async def test_root_role_is_shown_and_revocable_without_its_policy(etcd: EtcdApi) -> None:
    await etcd.root()
    await etcd.call("UserAdd", name="ann", password="a")
    await etcd.call("UserGrantRole", user="ann", role="root")
    await etcd.call("AuthEnable")
    root, ann = await etcd.login("root", "r"), await etcd.login("ann", "a")
    tokens = (await Caller(etcd.backend, root).read(ListTokens(), Tokens)).tokens
    (user,) = (token for token in tokens if token.description == "ann")
    etcd.state.done(AclSetToken(user.accessor, b"", "ann", roles=user.details.roles, method=ETCD_USER))
    assert list((await etcd.call("UserGet", root, name="ann")).roles) == ["root"]
    await etcd.call("UserRevokeRole", root, name="ann", role="root")
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("UserAdd", ann, name="x", password="y")
