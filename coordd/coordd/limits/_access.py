# ruff: noqa: F401
from coordd.limits.limit import BYTES, CHARACTERS, GIB, KIB, MIB, Limit

# The replicated state applies the rows from here to AUTH_METHOD_CONFIG: a change needs a feature level.
# A restore writes a policy's row in one command, so a policy can't be larger.
POLICY = Limit("a policy", 1536 * KIB, note="As written, and as translated into JSON.")
POLICY_BELOW_15 = Limit("a policy below feature level 15", 64 * KIB, CHARACTERS)
POLICY_RULES = Limit("a policy", 20_000, "rules")
RULE_NAME = Limit("a name in a rule", 512, CHARACTERS)
# A token's rules are sent in one frame, and parsed in one turn of a loop. Any one policy must fit.
TOKEN_POLICIES = Limit(
    "the total of a token's large policies",
    3 * MIB,
    note="Policies of more than 65,536 characters in JSON count, including those of its roles.",
)
TOKEN_RULES = Limit(
    "the total of a token's large policies",
    40_960,
    "rules",
    note="The rules of a policy with key ranges count twice.",
)
AUTH_METHOD_CONFIG = Limit("the configuration of an auth method", 64 * KIB, CHARACTERS)

TRANSACTION_RULES = Limit(
    "the part of a token's policies under the prefixes that a transaction reads",
    16_384,
    "rules",
    note="Only prefixes that the token may read in part count. A key range counts twice.",
)
POLICY_BODY = Limit("an HTTP request with a policy", 3 * MIB)  # JSON escapes the policy's quotes and newlines
AUTH_METHOD_KEYS = Limit("an auth method", 16, "static keys")
LOGIN_JWT = Limit("the JWT of a login", 16 * KIB, CHARACTERS)
JWKS_RESPONSE = Limit("the response of an identity provider", 256 * KIB, note="With its headers.")
JWKS_KEYS = Limit("the JWKS of an identity provider", 64, "keys")
ETCD_CREDENTIAL = Limit("the name or password of an etcd user", 4096, CHARACTERS)
POLICY_SYMBOLS = Limit(
    "a policy in HCL", 240_000, "symbols", note="Words, strings and punctuation count. A rule has about 7."
)
HCL_NUMBER = Limit(
    "a number", 128, CHARACTERS, depth=64, note="In HCL or JSON, for policies and Consul's files. So is the nesting."
)
