"""The JSON documents of tokens, policies and roles in /v1/acl."""

from coordd.messages.query import ListTokens
from tests.unit.agent.consul.served import AclApi, Response

READ = 'key_prefix "app/" { policy = "read" }'


async def test_acl_write_sees_other_secrets_only_while_it_has_the_permission(acl_api: AclApi) -> None:
    other = await acl_api.create("/v1/acl/token")
    policy = await acl_api.create("/v1/acl/policy", Name="all", Rules='acl = "write"')
    await acl_api.create("/v1/acl/role", Name="admin", Policies=[{"Name": "all"}])
    nomad = {"TemplatedPolicies": [{"TemplateName": "builtin/nomad-server"}]}
    path = f"/v1/acl/token/{other['AccessorID']}"
    for given in ({"Policies": [{"Name": "all"}]}, {"Roles": [{"Name": "admin"}]}, nomad):
        own = {"X-Consul-Token": (await acl_api.create("/v1/acl/token", **given))["SecretID"]}
        assert (await acl_api.get(path, **own)).json["SecretID"] == other["SecretID"]
    own = {"X-Consul-Token": (await acl_api.create("/v1/acl/token", Policies=[{"Name": "all"}]))["SecretID"]}
    await acl_api.create(f"/v1/acl/policy/{policy['ID']}", Name="all", Rules='acl = "read"')
    assert (await acl_api.get(path, **own)).json["SecretID"] == "<hidden>"


async def test_sealing_key_is_never_sealed_for_the_anonymous_token(acl_api: AclApi) -> None:
    await acl_api.create("/v1/acl/policy", Name="all", Rules='acl = "write"')
    anonymous = (await acl_api.as_root("GET", "/v1/acl/tokens")).json[0]["AccessorID"]
    await acl_api.create(f"/v1/acl/token/{anonymous}", Policies=[{"Name": "all"}])
    tokens = acl_api.cluster.state.value(ListTokens()).tokens
    assert [bool(token.details.key) for token in tokens if token.accessor == "anonymous"] == [False]
    assert any(token.details.key for token in tokens)


async def test_authorize_endpoint_evaluates_each_resource(acl_api: AclApi) -> None:
    rules = 'operator = "write" service_prefix "" { policy = "write" } key_prefix "a/" { policy = "write" }'
    await acl_api.create("/v1/acl/policy", Name="some", Rules=rules)
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "some"}])

    async def ask(resource: str, access: str, segment: str, secret: str = token["SecretID"]) -> Response:
        body = [{"Resource": resource, "Access": access, "Segment": segment}]
        return await acl_api.ask("POST", "/v1/internal/acl/authorize", body, {"X-Consul-Token": secret})

    for resource, access, segment, allowed in (
        ("mesh", "WRITE", "", True),
        ("intention", "read", "web", True),
        ("intention", "write", "web", False),
        ("key", "write-prefix", "a/", True),
        ("key", "write-prefix", "", False),
        ("key", "list", "a/b", True),
    ):
        (answer,) = (await ask(resource, access, segment)).json
        assert answer == {"Resource": resource, "Access": access, "Allow": allowed} | (
            {"Segment": segment} if segment else {}
        )
    assert (await ask("intention", "write", "web", acl_api.root)).json[0]["Allow"]
    for resource, access, text in (
        ("zone", "read", 'Invalid ACL resource requested: "zone"'),
        ("acl", "list", "Invalid access level for acl resource: list"),
    ):
        response = await ask(resource, access, "")
        assert (response.status, response.text) == (500, text)


async def test_expanded_token_shows_all_sources_of_its_permissions(acl_api: AclApi) -> None:
    policy = await acl_api.create("/v1/acl/policy", Name="app", Rules=READ)
    identity = {"NodeIdentities": [{"NodeName": "n", "Datacenter": "dc2"}] * 2}
    role = await acl_api.create("/v1/acl/role", Name="team", Policies=[{"Name": "app"}], **identity)
    own = {"ServiceIdentities": [{"ServiceName": "web"}], "Policies": [{"Name": "app"}]}
    token = await acl_api.create("/v1/acl/token", Roles=[{"Name": "team"}], **own)
    response = (await acl_api.as_root("GET", f"/v1/acl/token/{token['AccessorID']}?expanded")).json
    assert {name: response[name] for name in token} == token
    assert (response["ExpandedRoles"], len(role["NodeIdentities"])) == ([role], 1)
    assert (response["AgentACLDefaultPolicy"], response["ResolvedByAgent"]) == ("deny", "here")
    first, *synthetic = response["ExpandedPolicies"]
    assert first == policy
    assert [(row["Description"], row.get("Datacenters")) for row in synthetic] == [
        ('synthetic policy for service identity "web"', None),
        ('synthetic policy for node identity "n"', ["dc2"]),
    ]
    assert synthetic[1]["Rules"].startswith('node "n" {\n  policy = "write"\n}')
    management = (await acl_api.as_root("GET", "/v1/acl/token/self")).json["AccessorID"]
    response = (await acl_api.as_root("GET", f"/v1/acl/token/{management}?expanded")).json
    assert [row["Name"] for row in response["ExpandedPolicies"]] == ["global-management"]


async def test_put_without_an_id_creates_an_object(acl_api: AclApi) -> None:
    for kind, name in (("policy", "ID"), ("role", "ID"), ("token", "AccessorID")):
        created = await acl_api.create(f"/v1/acl/{kind}/", **({} if kind == "token" else {"Name": "new"}))
        assert (await acl_api.as_root("GET", f"/v1/acl/{kind}/{created[name]}")).json == created
    given = {"AccessorID": "deadbeef-0000-0000-0000-00000000dead"}
    assert (await acl_api.as_root("PUT", "/v1/acl/token/", given)).status == 400


async def test_builtin_policy_accepts_only_an_unchanged_update(acl_api: AclApi) -> None:
    policy = (await acl_api.as_root("GET", "/v1/acl/policy/name/global-management")).json
    path = f"/v1/acl/policy/{policy['ID']}"
    assert await acl_api.create(path, **policy) == policy
    for changed, what in (
        ({"Rules": READ}, "Rules for"),
        ({"Datacenters": ["dc1"]}, "Datacenters of"),
        ({"Description": "x"}, "Name or Description of"),
    ):
        response = await acl_api.as_root("PUT", path, policy | changed)
        text = f"Changing the {what} the builtin global-management policy is not permitted"
        assert (response.status, response.text) == (400, text)


async def test_legacy_acl_endpoint_returns_410(acl_api: AclApi) -> None:
    response = await acl_api.as_root("PUT", "/v1/acl/create", {"Name": "x", "Type": "client"})
    assert response.status == 410
    assert response.text == "Endpoint /v1/acl/create for the legacy ACL system was removed in Consul 1.11."


async def test_policy_and_role_names_are_case_insensitive(acl_api: AclApi) -> None:
    for kind in ("policy", "role"):
        first = await acl_api.create(f"/v1/acl/{kind}", Name="First")
        assert (await acl_api.as_root("PUT", f"/v1/acl/{kind}", {"Name": "fIRST"})).status == 400
        assert (await acl_api.as_root("GET", f"/v1/acl/{kind}/name/first")).json == first
        assert (await acl_api.create(f"/v1/acl/{kind}/{first['ID']}", Name="first"))["Name"] == "first"
    token = await acl_api.create("/v1/acl/token", Policies=[{"Name": "FIRST"}], Roles=[{"Name": "FIRST"}])
    assert token["Policies"][0]["Name"] == token["Roles"][0]["Name"] == "first"


async def test_token_secret_expiry_and_locality_are_immutable(acl_api: AclApi) -> None:
    token = await acl_api.create("/v1/acl/token", ExpirationTTL="1h", Local=True)
    target = f"/v1/acl/token/{token['AccessorID']}"
    assert (await acl_api.create(target, **token | {"Description": "sent back"}))["Description"] == "sent back"
    for changed in ({"Local": False}, {"ExpirationTTL": "1h"}, {"ExpirationTime": "2100-01-01T00:00:00Z"}):
        assert (await acl_api.as_root("PUT", target, token | changed)).status == 500
    used = await acl_api.as_root("PUT", "/v1/acl/token", {"SecretID": token["SecretID"]})
    assert (used.status, used.text) == (400, "Invalid Token: SecretID is already in use")
    for name, value in (("SecretID", token["AccessorID"]), ("AccessorID", token["SecretID"])):
        used = await acl_api.as_root("PUT", "/v1/acl/token", {name: value})
        assert (used.status, used.text) == (400, f"Invalid Token: {name} is already in use")
    copy = await acl_api.create(f"{target}/clone", **token | {"Description": "copy"})
    assert (copy["Description"], copy["Local"]) == ("copy", True)


async def test_identities_of_one_service_are_merged(acl_api: AclApi) -> None:

    async def merged(*datacenters: list[str]) -> object:
        identities = [{"ServiceName": "web", "Datacenters": names} for names in datacenters]
        return (await acl_api.create("/v1/acl/token", ServiceIdentities=identities))["ServiceIdentities"]

    assert await merged(["b", "a"], ["a", "c"]) == [{"ServiceName": "web", "Datacenters": ["a", "b", "c"]}]
    assert await merged(["b"], [], ["a"]) == [{"ServiceName": "web"}]


async def test_templated_policies_are_listed_previewed_and_enforced(acl_api: AclApi) -> None:
    template = (await acl_api.as_root("GET", "/v1/acl/templated-policies")).json["builtin/node"]
    assert template["Template"].startswith('node "{{.Name}}" {\n  policy = "write"\n}')
    assert (await acl_api.as_root("GET", "/v1/acl/templated-policy/name/builtin/node")).json == template
    preview = "/v1/acl/templated-policy/preview/builtin/node"
    assert (await acl_api.as_root("POST", preview, {"Name": "n"})).json["Rules"].startswith('node "n" {')
    assert (await acl_api.as_root("POST", preview, {})).status == 400
    given = [{"TemplateName": "builtin/node", "TemplateVariables": {"name": "n"}}]
    token = await acl_api.create("/v1/acl/token", TemplatedPolicies=given * 2)
    assert token["TemplatedPolicies"] == given
    body = {"Node": "n", "Address": "10.0.0.9"}
    for node, status in (("n", 200), ("other", 403)):
        own = {"X-Consul-Token": token["SecretID"]}
        assert (await acl_api.ask("PUT", "/v1/catalog/register", body | {"Node": node}, own)).status == status
