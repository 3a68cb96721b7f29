"""A bootstrap refuses rules of `[initial_acl]` that would have no effect."""

import uuid
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.server.members.initial_acl import check_initial_acl, read_initial_acl
from coordd.server.settings import InitialAclSettings, InitialToken


def settings_with(directory: Path, rules: str) -> InitialAclSettings:
    for name, text in {"management": str(uuid.uuid4()), "app": str(uuid.uuid4()), "rules": rules}.items():
        (directory / name).write_text(text)
    token = InitialToken(name="app", token_file=directory / "app", rules_file=directory / "rules")
    return InitialAclSettings(management_token_file=directory / "management", tokens=(token,))


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        ('key-prefix "secret/" { policy = "deny" }', "key-prefix"),
        ('key-prefix "app/" { policy = "read" }', "key-prefix"),
        ('key "secret/*" { policy = "deny" }', 'write key_prefix "secret/"'),
        ('key_prefix "/secret/" { policy = "deny" }', 'add a rule for "secret/"'),
    ],
)
def test_rule_without_effect_is_refused(tmp_path: Path, rules: str, message: str) -> None:
    settings = settings_with(tmp_path, rules)
    with pytest.raises(ConfigError, match=f"rules_file .*{message}"):
        read_initial_acl(settings)
    (finding,) = check_initial_acl(settings)
    assert "a bootstrap would be refused" in finding


def test_rule_type_of_consul_is_a_warning(tmp_path: Path) -> None:
    acl = read_initial_acl(settings_with(tmp_path, 'namespace "n" { policy = "deny" }'))
    assert acl is not None
    assert ["no effect in coordd: namespace" in warning for warning in acl.warnings] == [True]
