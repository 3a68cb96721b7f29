"""Tests the files of `[initial_acl]`, the state that they lead to, and what a server answers before it has that state."""

import base64
import random
from dataclasses import replace
from pathlib import Path

import pytest

from coordd.access.new_secret import doubt_about, new_secret_in
from coordd.errors import ConfigError
from coordd.messages import client as wire
from coordd.messages import levels
from coordd.messages.command import Done, encode
from coordd.messages.datacenter import DatacentersRequest
from coordd.messages.entry import CommandHeader, encode_command, encode_configuration
from coordd.messages.query import KvGet, ListTokens, Tokens
from coordd.messages.timeline import NoteLeader
from coordd.server.bootstrap.participant import initial_entries
from coordd.server.members.initial_acl import InitialAcl, read_initial_acl
from coordd.server.settings import InitialAclSettings, InitialToken
from coordd.types import Configuration
from tests.support.server.builders import expect, sid
from tests.support.server.harness import MakeServer, member
from tests.support.state.empty import open_state
from tests.unit.server.requests.examples import BODIES

FILES = {"management": "management-secret\n", "agent": "a-secret\n", "rules": 'node_prefix "" { policy = "write" }'}


def write_files(directory: Path, **changes: str | None) -> InitialAclSettings:
    for name, text in (FILES | changes).items():
        if text is not None:
            (directory / name).write_text(text)
    token = InitialToken(name="agent", token_file=directory / "agent", rules_file=directory / "rules")
    return InitialAclSettings(management_token_file=directory / "management", tokens=(token,))


@pytest.mark.parametrize("default", ["deny", "allow"])
def test_first_entries_set_the_level_and_the_tokens(tmp_path: Path, default: str) -> None:
    entries = initial_entries(
        levels.SUPPORTED, read_initial_acl(replace(write_files(tmp_path), default_policy=default))
    )
    assert not any(b"-secret" in entry for entry in entries)
    machine = open_state()
    first = encode_configuration(Configuration("c1", "test", (member(sid("s1")),)))
    applied = machine.apply(1, [(1, entry) for entry in (first, *entries)])
    assert all(expect(Done, each.result).ok for each in applied[1:])
    assert (machine.feature_level, machine.acl_enabled) == (levels.SUPPORTED, True)
    management, agent, anonymous = (machine.authorizer(secret) for secret in ("management-secret", "a-secret", ""))
    assert management and agent and anonymous  # noqa: PT018
    assert management[1].unrestricted
    assert agent[1].allows("node", "h1", "write")
    assert agent[1].allows("key", "a", "read") is anonymous[1].allows("key", "a", "write") is (default == "allow")

    elected = 1_800_000_000 * 10**9
    note = encode_command(CommandHeader(elected, 0, 0, 0), encode(NoteLeader(2, "s1")))
    machine.apply(len(applied) + 1, [(2, note)])
    tokens = expect(Tokens, machine.query(ListTokens(), management[1]).value).tokens
    created = {token.description: token.details.created for token in tokens}
    assert created["agent"] == created["Initial Management Token"] == elected
    machine.close()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"management": None}, "management_token_file .* can't be read"),
        ({"management": " \n"}, "management_token_file .* is empty"),
        ({"management": "r00t-0123456789"}, "management_token_file .* fewer than 16 characters"),
        ({"management": "x" * 257}, "256"),
        ({"agent": ""}, r"tokens\[0\].token_file .* is empty"),
        ({"agent": "management-secret"}, "the same secret"),
        ({"rules": None}, "can't be read"),
        ({"rules": ""}, "rules_file .* is empty"),
        ({"rules": 'key "a" { policy = "maybe" }'}, "rules_file"),
        ({"rules": "".join(f'key "{n:0400}" {{ policy = "read" }}\n' for n in range(50))}, "after the bootstrap"),
    ],
)
def test_unusable_file_is_an_error(tmp_path: Path, changes: dict[str, str | None], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        read_initial_acl(write_files(tmp_path, **changes))


UUID = "b7e1c3a2-5d4f-4e8a-9c6b-0f2d7a91e354"
EMPTY_VARIABLES = [
    *("k8sManagementTokenSecret=", "CONSUL_TOKEN_PATH=/run/x"),
    *("$env:COORD_TOKEN=", "Environment=COORD_TOKEN=", f"COORD_TOKEN_FILE=/run/{UUID}", f'{{"AccessorID":"{UUID}"}}'),
    *("COORD_SERVERS=s1", "MyVAR=", "MyApp_ROOT_Key2X=", '{\n  "AccessorID": "986193b5"\n}'),
    *("COORD_TOKEN=", "export COORD_TOKEN=", "COORD_TOKEN = ", "COORD_TOKEN= #unset", "COORD_TOKEN= COORD_SERVERS=s1"),
    *("TOKEN=", 'TOKEN=""', "COORDD_MANAGEMENT_TOKEN=", "K8S_ROOT_KEY=", "managementToken=", "rootPass=", "SecretID:"),
    *("COORD_SERVERS=s1\nCOORD_TOKEN=", '{"SecretID":""}', '{"errors":["denied"]}', '{"token":null}'),
]
PLACEHOLDERS = [
    *("null", "None", "undefined", "<nil>", '"null"', '{"SecretID":null}', "COORD_TOKEN=null", "TOKEN=None"),
    *("${TOKEN}", "${TOKEN:-}", "$TOKEN", "$token", "$1", "prod-${TOKEN}", "$(uuidgen)", "`uuidgen`", "%TOKEN%"),
    *("COORD_TOKEN=${TOKEN}", "COORD_TOKEN=$(cat token)", "TOKEN='$ROOT'", "$env:TOKEN", "{{ token }}", "{{.Token}}"),
    *("COORD_TOKEN={{ token }}", '{"secret": "{{ token }}"}', "{token}", "<%= @token %>", "<token>", "<no value>"),
    *(
        "secret  <no value>",
        "__TOKEN__",
        "CHANGE_ME",
        "your-token-goes-here",
        "xxxxxxxx-xxxx-xxxx",
        "[REDACTED]",
        "***",
    ),
    *("{}", "[]", "true", "\\${MANAGEMENT_TOKEN}", "$${MANAGEMENT_TOKEN}", "CHANGE_ME_PLEASE_NOW"),
    *("00000000-0000-0000-0000-000000000000", "PASTE_YOUR_MANAGEMENT_TOKEN_HERE", "${k8sManagementTokenSecret}"),
    *("$k8sManagementTokenSecret", f"{{{{op://vault/{UUID}/password}}}}"),
]
CUT_SHORT = [
    *("COORD_TOKEN=ab, cdefgh", "COORD_TOKEN=ab,cd=", "COORD_TOKEN=ab,#cdefgh"),
    *("COORD_TOKEN=ab,cdefgh", 'COORD_TOKEN="ab cd"', "COORD_TOKEN=ab cd", "COORD_TOKEN=ab}cd", '{"SecretID":"ab,cd"}'),
    *(f"COORD_TOKEN={UUID},more", f"COORD_TOKEN='{UUID} more'", f'COORD_TOKEN="{UUID};"', f";{UUID}", f"{UUID}'"),
]


@pytest.mark.parametrize(
    ("texts", "reason"),
    [(EMPTY_VARIABLES, "empty|without a"), (PLACEHOLDERS, "placeholder"), (CUT_SHORT, "cut short")],
    ids=["empty", "placeholder", "cut"],
)
@pytest.mark.parametrize(("file", "key"), [("management", "management_token_file"), ("agent", "tokens[0].token_file")])
def test_guessable_or_misread_secret_is_refused(
    tmp_path: Path, texts: list[str], reason: str, file: str, key: str
) -> None:
    messages = set()
    for text in texts:
        with pytest.raises(ConfigError, match=reason) as refusal:
            pytest.fail(f"{text!r} gives {read_initial_acl(write_files(tmp_path, **{file: text + chr(10)}))}")
        messages.add(str(refusal.value))
    assert all(
        text.startswith(f"initial_acl.{key} {tmp_path / file} ") and "such as a UUID" in text for text in messages
    )
    assert len(messages) <= 4, "a message must not quote the file"


@pytest.mark.parametrize(
    "form",
    [
        *("@", '"@",', "# the root token\r\n@\r\n", "accessor  986193b5\nsecret    @\n", "secret: @", "COORD_TOKEN=@;"),
        "AccessorID:       986193b5\nSecretID:         @\nDescription:      ${none}, <null>\nPolicies:\n",
        *(
            '{"accessor":"986193b5","secret":"@"}',
            '{\n  "SecretID": "@",\n  "Roles": null\n}',
            "{secret: @, local: no}",
        ),
        *("export COORD_TOKEN='@' # root", "COORD_SERVERS=\nCOORD_TOKEN=@\nCONSUL_HTTP_TOKEN=''", '"COORD_TOKEN=@"'),
        *("COORD_TOKEN=@ COORD_SERVERS=s1", "export COORD_TOKEN=@; export A=b", "COORD_TOKEN = @ // root"),
        *("COORD_TOKEN=@,COORD_SERVERS=s1", 'COORD_TOKEN="@ "', "COORD_TOKEN=@; echo hi"),
    ],
)
def test_real_secret_is_read_without_a_warning(tmp_path: Path, form: str) -> None:
    settings = replace(write_files(tmp_path), tokens=())
    for secret, encoding in [(UUID, "utf-8"), ("QmFzZTY0c2VjcmV0cw8=", "utf-8-sig"), ("0f" * 8, "utf-8")]:
        settings.management_token_file.write_text(form.replace("@", secret), encoding)
        assert read_initial_acl(settings) == InitialAcl(secret)


def test_generated_secrets_are_not_mistaken_for_placeholders() -> None:
    rng = random.Random(1)
    encodings = (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode, base64.b16encode)
    secrets = [encode(rng.randbytes(size)).decode() for encode in encodings for size in (13, 14, 16, 24, 32) * 100]
    for secret in [
        *secrets,
        "{" + UUID + "}",
        "$2b$12$Kx9fLq0Zr7TnVw3p",
        "$kQ9x<Lm2>Zr7{Tn,Vw3p=",
        "C6LFB3U6BZQK2===",
        "secret_QmFzZTY0c2VjcmV0cw8QmFzZTY0c2Vjc=",
        f"<{UUID}>",
        "correct-horse-battery-staple-here",
    ]:
        assert (new_secret_in(secret), doubt_about(secret)) == (secret, "")


def test_short_secret_and_ignored_rule_are_warnings(tmp_path: Path) -> None:
    rules = 'key_prefix "shop/" { policy = "write" }\nnamespace "shop" { policy = "deny" }'
    settings = write_files(tmp_path, management=f"TOKEN={UUID}", agent="COORD_TOKEN=r00t-0123456789 # 15", rules=rules)
    acl = read_initial_acl(settings)
    assert acl is not None
    assert (acl.management_secret, acl.tokens[0].secret) == (f"TOKEN={UUID}", "r00t-0123456789")
    named, short, ignored = acl.warnings
    assert f"management_token_file {tmp_path / 'management'} has an unknown variable" in named
    assert f"tokens[0].token_file {tmp_path / 'agent'} holds a secret of fewer than 16 characters" in short
    assert f"rules_file {tmp_path / 'rules'}: these rules have no effect in coordd: namespace" in ignored
    assert not any(secret in warning for secret in ("r00t", UUID) for warning in acl.warnings)


def test_placeholder_is_revealed_only_to_a_caller_that_has_it(make_server: MakeServer, tmp_path: Path) -> None:
    """An existing cluster may have been bootstrapped with the same file, by a version that accepted it."""
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1",), expect=1, initial_acl=write_files(tmp_path, management="null"))
    assert expect(wire.Error, server.request(wire.BootstrapRequest(), token=UUID)).code == "denied"
    assert ("error", "bootstrap refused") in server.log.lines
    assert "holds a placeholder" in expect(wire.Error, server.request(wire.BootstrapRequest(), token="null")).text
    expect(wire.Info, server.request(wire.InfoRequest(), token="null"))


def test_server_without_a_state_serves_no_anonymous_request(make_server: MakeServer, tmp_path: Path) -> None:
    server = make_server(bootstrapped=False)
    server.reconfigure(join=("s1",), expect=1, initial_acl=write_files(tmp_path))
    needs_no_token = (wire.ServersRequest, wire.Keepalive, wire.Credit, wire.Unsubscribe, DatacentersRequest)
    bodies = [body for body, _ in BODIES.values() if not isinstance(body, needs_no_token)]
    for body in [*bodies, wire.Read(KvGet("a"), "stale"), wire.Read(KvGet("a"), "consistent")]:
        error = expect(wire.Error, server.request(body))
        assert error.code == ("denied" if isinstance(body, wire.BootstrapRequest) else "no-leader"), body
    assert not server.parts.bootstrap.is_requested
    assert "acl_enabled" not in expect(wire.Info, server.request(wire.InfoRequest(), token="management-secret")).figures
    server.send(wire.BootstrapRequest(), token="management-secret")
    assert server.parts.bootstrap.is_requested
