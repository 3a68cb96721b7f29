"""Named tokens and join tokens over Consul's API, which shows their mark as an auth method."""

import pytest

from coordd.access.builtin import JOIN, NAMED
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken
from tests.unit.agent.consul.served import AclApi

pytestmark = pytest.mark.slow

ACCESSOR = "3f1c9a52-7b0e-4d61-9c58-0a2b6e4d8f17"
PATH = f"/v1/acl/token/{ACCESSOR}"
READ_ONLY = {"Policies": [{"Name": "builtin/global-read-only"}]}


async def test_update_keeps_the_name_of_a_token(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(AclSetToken(ACCESSOR, hash_of("secret"), "ci", method=NAMED))
    as_read = (await acl_api.as_root("GET", PATH)).json
    for body in (as_read | READ_ONLY, READ_ONLY):
        token = (await acl_api.as_root("PUT", PATH, body)).json
        assert (token["Description"], token["AuthMethod"], len(token["Policies"])) == ("ci", NAMED, 1)
    assert (await acl_api.as_root("PUT", PATH, {"Description": "other"})).status == 400
    assert "named token" in (await acl_api.as_root("PUT", f"{PATH}/clone", {})).text


async def test_named_token_is_no_login(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(AclSetToken(ACCESSOR, hash_of("secret"), "ci", management=True, method=NAMED))
    assert (await acl_api.ask("POST", "/v1/acl/logout", headers={"X-Consul-Token": "secret"})).status == 403
    await acl_api.as_root("DELETE", f"/v1/acl/auth-method/{NAMED}")
    assert (await acl_api.as_root("GET", PATH)).status == 200


async def test_join_token_takes_another_description_but_no_other_permissions(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(AclSetToken(ACCESSOR, hash_of("secret"), method=JOIN))
    assert (await acl_api.as_root("PUT", PATH, {"Description": "rack 7"})).status == 200
    assert (await acl_api.as_root("PUT", PATH, READ_ONLY)).status == 400
