"""Read the rules of a token for `acl why`."""

from coordd.access.authorizer import authorizer_of
from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID
from coordd.access.explain import from_own_rules
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens, OwnToken
from coordd.messages.query import ResolveToken, TokenRules, Tokens
from coordd_cli.access.token_names import find_token, name_of
from coordd_cli.core.call import Call


def read_rules(call: Call, name_or_accessor: str) -> tuple[str, ExplainedTokens]:
    """Return a token's accessor and rules. The caller's own token needs no permission."""
    is_anonymous = name_or_accessor in (ANONYMOUS, ANONYMOUS_ID)
    rules = call.link.read(ResolveToken(with_names=True), TokenRules)
    if rules.enabled and not authorizer_of(rules).allows("acl", "", "read"):
        if is_anonymous and rules.accessor in ("", ANONYMOUS):
            return ANONYMOUS, from_own_rules(rules)
        for own in () if is_anonymous else call.link.read(OwnToken(), Tokens).tokens:
            if name_or_accessor in (own.accessor, name_of(own) or own.accessor):
                return own.accessor, from_own_rules(rules)
    accessor = ANONYMOUS if is_anonymous else find_token(call, name_or_accessor).accessor
    return accessor, call.link.read(ExplainTokens(accessor, compact=True), ExplainedTokens)
