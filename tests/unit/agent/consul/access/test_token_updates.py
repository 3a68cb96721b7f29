"""Updates and deletions of tokens report what has happened."""

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken
from tests.unit.agent.consul.served import AclApi

_ACCESSOR, _SECRET = "aaaaaaaa-0000-0000-0000-000000000001", "bbbbbbbb-0000-0000-0000-000000000002"


async def test_update_may_repeat_a_hidden_secret(acl_api: AclApi) -> None:
    acl_api.cluster.state.done(AclSetToken(_ACCESSOR, hash_of(_SECRET), "without an encrypted secret"))
    path = f"/v1/acl/token/{_ACCESSOR}"
    assert (await acl_api.as_root("GET", path)).json["SecretID"] == "<hidden>"
    for wrong in (acl_api.root, _ACCESSOR, "anonymous"):
        assert (await acl_api.as_root("PUT", path, {"SecretID": wrong})).status == 400
    updated = await acl_api.create(path, SecretID=_SECRET, Description="new")
    assert (updated["SecretID"], updated["Description"]) == (_SECRET, "new")


async def test_token_may_remove_its_own_permissions(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="admin", Rules='acl = "write"')
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "admin"}])
    own = {"X-Consul-Token": token["SecretID"]}
    response = await acl_api.ask("PUT", f"/v1/acl/token/{token['AccessorID']}", {"Description": "retired"}, own)
    assert response.status == 200, response
    assert (response.json["Description"], response.json.get("Policies")) == ("retired", None)


async def test_zero_time_means_no_expiry(acl_api: AclApi) -> None:
    token = await acl_api.create("/v1/acl/token", ExpirationTime="0001-01-01T00:00:00Z")
    updated = await acl_api.create(f"/v1/acl/token/{token['AccessorID']}", ExpirationTime="0001-01-01T00:00:00Z")
    assert "ExpirationTime" not in updated


async def test_deletion_by_secret_is_refused_with_the_accessor(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/token", AccessorID=_ACCESSOR, SecretID=_SECRET)
    response = await acl_api.as_root("DELETE", f"/v1/acl/token/{_SECRET}")
    assert (response.status, _ACCESSOR in response.text, _SECRET in response.text) == (400, True, False)
    for name in (_ACCESSOR, _ACCESSOR, _SECRET):  # Consul's clients expect `true` for an unknown id
        assert (await acl_api.as_root("DELETE", f"/v1/acl/token/{name}")).json is True
