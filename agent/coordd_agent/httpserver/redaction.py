"""Finds the secrets that a client has put into a URL, for the audit log.

    PUT /v1/acl/clone/6a1253d2-1785-24fd-91c2-f8e78c745511  ->  PUT /v1/acl/clone/6a1253d2…

`coordd.access.redaction` says which strings count as secrets, and shortens them.
"""

import re

from coordd.access.redaction import generated_words
from coordd_agent.httpserver.paths import clean

_ACL_PATHS = ("/v1/acl/", "/v1/agent/token/")
_TOKEN_ID = re.compile(r"/v1/acl/(?:clone|destroy|info|token)/([^/]+)")
"""In the legacy API, a token's id was its secret, which could have any form."""
_MISPLACED_PARAMETER = re.compile(r"[?&]token=([^&]+)")


def misplaced_tokens(path: str) -> list[str]:
    """Return the tokens of a mistyped query, as in `/v1/kv/a&token=…`."""
    return _MISPLACED_PARAMETER.findall(path)


def acl_ids(path: str, text: str) -> list[str]:
    """Return the ids of an ACL request, any of which may be a secret. `text` has its URL and error."""
    path = clean(path)
    return [*_TOKEN_ID.findall(path), *generated_words(text)] if path.startswith(_ACL_PATHS) else []
