"""Keeps the permissions of Nomad's clients in an import. Pure.

Consul's templated policy `builtin/nomad-client` may read all keys. coordd's may not, because adding that rule would
widen existing tokens. So the import attaches a policy with the rule to each token and role that has the template.
"""

from dataclasses import replace

from coordd_cli.consul.source_permissions import OldPermissions
from coordd_cli.consul.source_state import Document, OldState

_TEMPLATE = "builtin/nomad-client"
_POLICY: Document = {
    "ID": "c0a5c0a5-0000-4000-8000-000000000002",
    "Name": "coordd-nomad-client-keys",
    "Description": f"The rule for keys that {_TEMPLATE} has in Consul",
    "Rules": 'key_prefix "" { policy = "read" }',
}


def with_nomad_policy(old: OldState) -> OldState:
    is_here = OldPermissions(old).is_here

    def linked(owner: Document) -> Document:
        templates, links = owner.get("TemplatedPolicies") or (), owner.get("Policies") or ()
        has_template = any(each.get("TemplateName") == _TEMPLATE and is_here(each) for each in templates)
        if not has_template or any(link["ID"] == _POLICY["ID"] for link in links):
            return owner
        return owner | {"Policies": [*links, {"ID": _POLICY["ID"]}]}

    roles, tokens = list(map(linked, old.roles)), list(map(linked, old.tokens))
    if (roles, tokens) == (old.roles, old.tokens):
        return old
    policies = [policy for policy in old.policies if policy["ID"] != _POLICY["ID"]]
    return replace(old, policies=[*policies, _POLICY], roles=roles, tokens=tokens)
