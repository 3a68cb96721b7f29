"""Validates a file that defines a token's secret.

`token_file.py` accepts any word, because the cluster refuses a wrong token. Nothing checks a secret
that is being defined: after `echo "COORD_TOKEN=$UNSET" > FILE`, the string `COORD_TOKEN=` would be
the secret. So this module refuses what a failed script or template leaves behind. It never
extracts a different secret than `token_file.py` does, and its messages never quote the file.
"""

import re

from coordd import limits
from coordd.access.token_file import AROUND, named_secrets, secret_in, without_comments

MIN_LENGTH = 16
"""A shorter secret is refused for the management token, and gets a warning for other tokens."""
ADVICE = "write only a random secret into it, such as a UUID"
_MAX_LINES = 20
"""How many lines of a file are examined."""

_NAME = r"""(?:
      [A-Z_][A-Z\d]*+ (?:[_.-][A-Z\d]*+)+ | [A-Z][A-Z\d]{0,13}        # ROOT_KEY, KEY
    | [a-z_][a-z\d]*+ (?:[_.-][a-z\d]*+)+ | [a-z][a-z\d]{0,13}        # root_key, key
    | [A-Z]?[a-z]{2,12}+ (?:[_.-]?[A-Z][a-z]{2,12}+)* (?:ID|Id)? \d?   # rootKey, Root-Key
    | (?i: [\w.-]* (?:token|secret|password) [\w.-]* )
)"""
"""Matches the name of a variable or field. Any identifier would be too broad: base64 ends in `=`."""
_ASSIGNMENT = re.compile(rf"(?:export\s+)? {_NAME} \s* [=:] (?!=) \s*", re.VERBOSE)

_PLACEHOLDERS = (
    r"[\W_]+",  # {}, ***
    r"(?i: [(\[]? (?: null | none | nil | undefined | nan | true | false | unset | empty | n/a | redacted ) [)\]]? )",
    r"(?i: (?:change|replace|fix) [_-]? (?:me|this|it) (?:[_-][a-z]+)* | todo | tbd | placeholder )",
    r"(?i: x{3}[x-]* ) | 0{8}-[0-]*",
    r"(?i: (?: your | replace[_-](?:by|with) ) [_-] [a-z_-]+ | (?:[a-z]+ [_-]){1,3} here )",
    r"(?i: [a-z_-]* (?:your|token|secret|key|password) [a-z_-]* here )",
    rf"\$ (?:env:)? (?: {_NAME} | \d ) | [\w.-]+ \$ [A-Z][A-Z_]{{3,}}",  # $TOKEN, prod-$TOKEN
    r"` .* ` | \{% .* %\} | <% .* %> | (?: < | \\u003c ) [\w\ .:/-]* (?: > | \\u003e )",
    rf"% {_NAME} % | @ {_NAME} @ | __ [A-Za-z_]+ __ | \{{ [A-Za-z_.]+ \}} | \(\( {_NAME} \)\) | %s",
)
_EXPRESSION = r"[\w.-]* [\\$]? (?: [$\#]\{ .* \} | \$\( .* \) | \{\{ .* \}\} ) [\w.-]*"  # ${TOKEN}, $(cmd), {{ token }}
_EMPTY_VARIABLE = "holds a name without a value"
_REFUSALS = (
    (re.compile(rf"{_ASSIGNMENT.pattern} (?: ''|\"\" )? ;? (?: \s+\#.* )?", re.VERBOSE), _EMPTY_VARIABLE),
    (re.compile(r"(?i).*(?:coord|consul_http)_token="), _EMPTY_VARIABLE),
    # An unusual name, with a length that base64 can't have.
    (re.compile(r"(?! (?:.{4})+ $ ) (?: [A-Za-z]\w{0,13} | [A-Za-z\d]*_\w* ) =", re.VERBOSE), _EMPTY_VARIABLE),
    (
        re.compile(rf"(?:{_ASSIGNMENT.pattern})? [\"']? (?: {' | '.join(_PLACEHOLDERS)} ) [\"']?", re.VERBOSE),
        "holds a placeholder",
    ),
)
"""The values that are not secrets unless they have a random part, each with the reason. The first match counts."""
_WITHOUT_SECRET = (
    (re.compile(rf"(?:{_ASSIGNMENT.pattern})? [\"']? {_EXPRESSION} [\"']?", re.VERBOSE), "holds a placeholder"),
    (re.compile(r"""\[? \{ \s* ["'] .* : .* \} \]?""", re.VERBOSE), "holds JSON without a secret"),
    (
        re.compile(r"(?:COORD|CONSUL)_(?!(?!\w*(?:FILE|PATH|NAME|DIR))\w*(?:TOKEN|SECRET))[A-Z_]+=.+"),
        "holds settings without a secret",
    ),
)
"""The same for values whose random part is something else, such as a path, an accessor or a public key."""
_RANDOM = re.compile(r"(?i)(?!0{8})[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}|(?=(?:[a-z]*\d){2})(?=\d*[a-z])[a-z\d]{20}")

_UNSET = re.compile(r"\w=[ \t]+(?:#|[A-Z][A-Z_]+=[^\s=])|\s=$")
"""Matches an empty variable whose value would be a comment, the next variable, or its own `=`."""
_QUOTED = re.compile(r"""(["'])(.*?)\1""")
_NEXT_ITEM = re.compile(r"""\s*(?:$|[#;]|//|&&|\\$|(?:export\s+)?["']?\w+["']?\s*[:=])""")
"""Matches what may follow a value and a separator: a comment, a command or another field."""


def new_secret_in(text: str) -> str:
    """Return `secret_in(text)`, unless it is a placeholder or only a part of the secret.

    Raises: ValueError, with a message that the caller must prefix with the file name.
    """
    text = without_comments(text).strip()
    named = [match for match in named_secrets(text) if match[1].strip(AROUND)][:_MAX_LINES]
    try:
        secret = secret_in(text)
    except ValueError as error:  # `<no value>` and `export COORD_TOKEN=` are several words
        phrases = [] if named else [" ".join(text.split()), *re.findall(r"(?m)^.*\w.*", text)[:_MAX_LINES]]
        raise ValueError(_refusal(phrases) or str(error)) from error
    if not secret:
        raise ValueError("is empty")
    if len(secret) > limits.INITIAL_SECRET.size:
        raise ValueError(f"is unusable: {limits.INITIAL_SECRET.too_large}")
    if any(_UNSET.search(match[0]) for match in named):
        raise ValueError(_EMPTY_VARIABLE)
    lines = [_split_line(text, match.start(1)) for match in named] or [("", text.partition("\n")[0])]
    if reason := _refusal([secret, *(_unquoted(value) for _, value in lines)]):
        raise ValueError(reason)
    if any(_is_cut_short(secret, before, value) for before, value in lines):
        raise ValueError("holds a secret that would be cut short at a space, comma, semicolon, quote or brace")
    return secret


def doubt_about(secret: str) -> str:
    """Return a warning about a usable secret, or "". The caller must prefix it with the file name."""
    if len(secret) < MIN_LENGTH:
        return f"holds a secret of fewer than {MIN_LENGTH} characters, which may be guessed"
    name, _, value = secret.partition("=")
    if len(name) > 2 and value.strip("=") and _ASSIGNMENT.fullmatch(f"{name}="):
        return "has an unknown variable, whose name becomes a part of the secret"
    return ""


def _refusal(values: list[str]) -> str:
    """Return why one of these values or lines is not a secret, or ""."""
    short = [value.strip() for value in values if len(value) <= limits.INITIAL_SECRET.size]  # bounds backtracking
    reasons = (
        reason
        for value in short
        for pattern, reason in (*(() if _RANDOM.search(value) else _REFUSALS), *_WITHOUT_SECRET)
        if pattern.fullmatch(value)
    )
    return next(reasons, "")


def _split_line(text: str, position: int) -> tuple[str, str]:
    """Return the parts of a line before and from a position."""
    return text[:position].rpartition("\n")[2], text[position:].partition("\n")[0]


def _unquoted(value: str) -> str:
    return quoted[2] if (quoted := _QUOTED.match(value)) else value


def _is_cut_short(secret: str, before: str, value: str) -> bool:
    """Return whether `secret` is only a part of the value. `value` is the rest of its line."""
    if quoted := _QUOTED.match(value):
        return quoted[2].strip() != secret
    if not value.startswith(secret):
        return True
    rest = value.removeprefix(secret)
    if rest[:1].isspace():  # a remark may follow, but so may the other words of a passphrase
        return len(secret) < MIN_LENGTH and not _NEXT_ITEM.match(rest)
    if rest[:1] in (",", "}") and "{" in before:
        return False
    if rest[:1] in ("'", '"'):
        return rest[0] not in before
    if rest in ("", ",", ";") or rest.startswith("; "):
        return False
    return not (rest[0] in ",;" and len(secret) >= MIN_LENGTH and _NEXT_ITEM.match(rest, 1))
