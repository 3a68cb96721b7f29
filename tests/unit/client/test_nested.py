"""`nested` reverses `kv sync`, and a pydantic model without it can't ignore a table."""

import json
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, Field, RootModel, model_validator

from coordd.client import nested
from coordd.client.recipes.cache_content import parse_values
from coordd.errors import ConfigError
from coordd_cli.keys.sync.source import read_source

NAMES = st.text("ab.-é [", min_size=1, max_size=3)
SCALARS = st.none() | st.booleans() | st.integers() | st.text('ab1 /,:"\\[]{}é\n') | st.sampled_from(["[]", "[NaN]"])
ITEMS = SCALARS | st.lists(SCALARS, max_size=2) | st.dictionaries(NAMES | st.just("a/b"), SCALARS, max_size=2)
LEAVES = SCALARS | st.lists(ITEMS, max_size=3)
TABLES = st.dictionaries(NAMES, LEAVES | st.dictionaries(NAMES, LEAVES, max_size=2), max_size=3)


def parsed(parse: Callable[[dict[str, str]], Any], values: dict[str, str]) -> Any:
    return parse_values(parse, "app/", values, None)


def synced(document: dict[str, Any], suffix: str) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, f"app.{suffix}")
        path.write_text(json.dumps(document) if suffix == "json" else yaml.safe_dump(document))
        return {key: value.decode() for key, value in read_source(path).values.items()}


def as_stored(value: object) -> object:
    """Drop what keys can't express: empty tables, and the types of scalars outside lists."""
    if isinstance(value, dict):
        return {name: stored for name, item in value.items() if (stored := as_stored(item)) != {}}
    if isinstance(value, str):
        with suppress(msgspec.DecodeError):  # a string that is a JSON array is stored like that list
            return msgspec.json.decode(value) if value.startswith("[") else value
        return value
    return value if isinstance(value, list) else json.dumps(value)


@given(st.dictionaries(NAMES, LEAVES | TABLES, max_size=4), st.sampled_from(["json", "yaml"]))
def test_synced_document_is_read_back(document: dict[str, Any], suffix: str) -> None:
    keys = synced(document, suffix)
    assert parsed(nested(dict), keys) == as_stored(document)


@pytest.mark.parametrize("text", ["", "[::1]:80", "[INFO] %s", "[1] a", "[NaN]", " [1]", '{"a": 1}', "null", "[\udcff"])
def test_text_that_is_not_a_json_array_stays_a_string(text: str) -> None:
    assert parsed(nested(dict), {"a": text}) == {"a": text}


def test_list_may_be_written_by_hand() -> None:
    assert parsed(nested(dict), {"hosts": '["a", "b"]\n'}) == {"hosts": ["a", "b"]}


def test_directory_keys_are_ignored_unless_they_have_a_value() -> None:
    keys = {"": "", "db/": "", "db/host": "a", "empty/": "", "odd/": "b"}
    assert parsed(nested(dict), keys) == {"db": {"host": "a"}, "odd": {"": "b"}}


@pytest.mark.parametrize("value", ["hunter2", "", '["hunter2"]'])
@pytest.mark.parametrize("order", [list, reversed])
def test_key_that_is_also_a_directory_is_refused(value: str, order: Any) -> None:
    keys = dict(order([("a/db", value), ("a/db-2", "x"), ("a/db/pool/size", "hunter2")]))
    with pytest.raises(ConfigError, match="the key 'a/db' is also the directory of 'a/db/pool/size'") as raised:
        parsed(nested(dict), keys)
    assert "hunter2" not in str(raised.value)


def test_nested_needs_a_plain_function() -> None:
    async def parse(document: object) -> None: ...

    with pytest.raises(TypeError, match="plain function"):
        nested(parse)


# --- pydantic without nested -----------------------------------------------------------------------------------------


class Db(BaseModel):
    host: str = "localhost"


class Plain(BaseModel):
    db: Db = Db()


class Required(BaseModel):
    db: Db


class Forbidding(Plain, extra="forbid"): ...


class Renamed(BaseModel):
    database: Db = Field(Db(), validation_alias=AliasChoices("sql", "db"))


class WithPath(BaseModel):
    host: str = Field("localhost", validation_alias=AliasPath("db", "host"))


class ByName(BaseModel, populate_by_name=True):
    db: Db = Field(Db(), alias="sql")


class CheckedAfterwards(Plain):
    @model_validator(mode="after")
    def check(self) -> Any:
        return self


@pytest.mark.parametrize("model", [Plain, Required, Forbidding, Renamed, WithPath, ByName, CheckedAfterwards])
def test_model_that_would_ignore_a_table_is_refused(model: type[BaseModel]) -> None:
    keys = {"db/host": "hunter2"}
    with pytest.raises(
        ConfigError, match=r"'app/': the field 'db' does not read the key 'db/host'; .*nested"
    ) as raised:
        parsed(model.model_validate, keys)
    assert "hunter2" not in str(raised.value)
    assert "hunter2" in repr(parsed(nested(model.model_validate), keys))


class Aliased(Plain):
    host: str = Field("", alias="db/host")


class AliasedItself(BaseModel):
    db: str = Field("", validation_alias=AliasChoices("db/name", "db/host"))


class Generated(Plain, alias_generator=lambda name: name.replace("_", "/")):
    db_host: str = ""


class Deferred(Plain):
    host: Annotated[Later, Field(alias="db/host")] = ""


Later = str


class Allowing(Plain, extra="allow"): ...


class Nesting(Plain):
    @model_validator(mode="before")
    @classmethod
    def nest(cls, values: Any) -> Any:
        return nested(dict)(values)


class Wrapping(Plain):
    @model_validator(mode="wrap")
    @classmethod
    def nest(cls, values: Any, handler: Any) -> Any:
        return handler(nested(dict)(values))


class Initializing(Plain):
    def __init__(self, **values: str) -> None:
        super().__init__(**nested(dict)(values))


class Overriding(Plain):
    @classmethod
    def model_validate(cls, values: Any, **options: Any) -> Any:
        return super().model_validate(nested(dict)(values))


@pytest.mark.parametrize(
    "model",
    [Aliased, AliasedItself, Generated, Deferred, Allowing, Nesting, Wrapping, Initializing, Overriding],
)
def test_model_that_reads_the_flat_keys_is_accepted(model: type[BaseModel]) -> None:
    assert "db1" in repr(parsed(model.model_validate, {"db/host": "db1", "other/key": "1"}))


def test_keys_below_a_field_that_has_its_own_key_are_accepted() -> None:
    class Settings(BaseModel):
        db: str = ""

    assert parsed(Settings.model_validate, {"db": "url", "db/note": "a"}).db == "url"
    assert parsed(RootModel[dict[str, str]].model_validate, {"root/a": "1"}).root == {"root/a": "1"}
