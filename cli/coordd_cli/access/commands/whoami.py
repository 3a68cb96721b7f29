"""`coordctl whoami`: describe the caller's token. Its queries need no permission."""

import json
from itertools import zip_longest

from coordd.access.builtin import ANONYMOUS, GLOBAL_MANAGEMENT, JOIN_METHODS
from coordd.messages.acl_query import OwnToken
from coordd.messages.query import ResolveToken, TokenInfo, TokenRules, Tokens
from coordd_cli.access.token_names import name_of
from coordd_cli.access.token_options import in_cells
from coordd_cli.core.call import Call, command


@command
def whoami(call: Call) -> None:
    """The rules include those of the token's roles and identities. The default applies if no rule matches."""
    permissions = call.link.read(ResolveToken(with_names=True), TokenRules)
    tokens = call.link.read(OwnToken(), Tokens).tokens if permissions.enabled else ()
    token = tokens[0] if tokens else TokenInfo(ANONYMOUS, "", (), False, 0, 0)
    name, cells = name_of(token), in_cells(token.details)
    facts = {
        "name": name,
        "accessor": token.accessor,
        "description": "" if name else token.description,
        "expires": cells["expires"],
        "roles": cells["roles"],
        "policies": [GLOBAL_MANAGEMENT, *token.policies] if token.management else token.policies,
        "identities": cells["identities"],
        "management": permissions.management,
        "default": permissions.default if permissions.enabled else "allow",
        "source": _source(call, token),
    }
    call.render.record(facts | _rules(permissions, as_json=call.render.json))
    if not permissions.enabled:
        call.render.note("access control is off, so all requests are allowed, and tokens are ignored")
    elif token.details.method in JOIN_METHODS:
        call.render.note("this is a join token: it can only enrol agents, and any policies are for them")


def _source(call: Call, token: TokenInfo) -> str:
    """Return where the secret came from."""
    if not call.resolved.read_token():
        return "none given" if token.accessor == ANONYMOUS else "the agent, because no token was given"
    path, source = call.resolved.token_path, call.resolved.token_source
    return source if path is None else f"{path} ({source})"


def _rules(permissions: TokenRules, *, as_json: bool) -> dict[str, object]:
    """Return the rules of each policy and identity: one list for JSON, or a row each for a table."""
    pairs = list(zip_longest(permissions.policies, map(json.loads, permissions.rules), fillvalue=""))
    if as_json:
        return {"rules": [{"policy": policy, "rules": rules} for policy, rules in pairs]}
    rows: dict[str, list[str]] = {}
    for policy, rules in pairs:
        rows.setdefault(f"rules of {policy or 'identities'}", []).append(json.dumps(rules, ensure_ascii=False))
    return {**rows}
