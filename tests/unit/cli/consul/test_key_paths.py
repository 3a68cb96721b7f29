"""Templates and translated watches read the keys that Consul's clients reach over HTTP."""

import itertools

import pytest

from coordd_agent.httpserver.paths import clean
from coordd_cli.consul.watches import translate_watch
from coordd_cli.watching.go.key_paths import clean_key


def test_cleaned_key_is_the_target_of_the_http_redirect() -> None:
    for parts in itertools.product(("", ".", "..", "a", ".b"), repeat=4):
        key = "/".join(parts)
        assert "/" + clean_key(key) == clean(f"/{key}"), key


@pytest.mark.parametrize(
    ("watch", "arguments"),
    [
        ({"type": "keyprefix", "prefix": "/app/"}, "kv 'app/*'"),
        ({"type": "keyprefix", "prefix": "/"}, "kv '*'"),
        ({"type": "key", "key": "/app//limit"}, "kv app/limit"),
        ({"type": "service", "service": "/web"}, "service /web"),
    ],
)
def test_translated_watch_names_the_keys_that_consul_watches(watch: dict[str, str], arguments: str) -> None:
    assert f"coordctl watch {arguments} -- " in translate_watch(watch).replacement


@pytest.mark.parametrize(("key", "fields"), [("app/", ["key"]), ("app*", ["key"]), ("app/limit", [])])
def test_watch_of_one_key_that_becomes_a_prefix_is_reported(key: str, fields: list[str]) -> None:
    assert [field for field, _ in translate_watch({"type": "key", "key": key}).dropped] == fields
