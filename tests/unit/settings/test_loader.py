"""The settings loader. Each error names the source, key, value and allowed values in one sentence."""

import os
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.settings.config import (
    ADDRESS,
    FQDN,
    HOST,
    NAME,
    PUBLIC_KEY,
    Format,
    Setting,
    build,
    describe,
    differences,
    from_string,
    load,
    read_toml,
    setting,
    split_address,
    table,
)
from coordd_agent.settings import DASHBOARD


@table
class Inner:
    size: int = setting("a size", default=5, unit="bytes", minimum=1, maximum=10)
    ratio: float = setting("a ratio", default=0.5, minimum=0, maximum=1)


@table
class Item:
    name: str = setting("a name", form=NAME)
    port: int = setting("a port", default=0, minimum=0, maximum=65535)


@table
class Outer:
    word: str = setting("a word", choices=("one", "two"))
    place: Path = setting("a place", default=Path("/nowhere"))
    maybe: Path | None = setting("perhaps a place", default=None)
    flag: bool = setting("a flag", default=False)
    tags: tuple[str, ...] = setting("tags", default=(), form=NAME)
    meta: dict[str, str] = setting("meta", default={})
    secret: str = setting("a secret", default="", form=NAME, secret=True)
    inner: Inner = setting("inner", default=Inner())
    extra: Inner | None = setting("extra", default=None)
    items: tuple[Item, ...] = setting("items", default=())

    def conflicts(self) -> list[tuple[str, str]]:
        return [("flag", "= True: does not go with word two")] if self.flag and self.word == "two" else []


def test_values_of_every_type_are_loaded(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    file.write_text(
        'word = "two"\nplace = "below/it"\ntags = ["a", "b"]\nmeta = {k = "v"}\n'
        "[inner]\nratio = 1\n[extra]\nsize = 7\n"
        '[[items]]\nname = "x"\n[[items]]\nname = "y"\nport = 80\n'
    )
    assert load(Outer, file) == Outer(
        word="two",
        place=tmp_path / "below/it",
        tags=("a", "b"),
        meta={"k": "v"},
        inner=Inner(ratio=1.0),
        extra=Inner(size=7),
        items=(Item(name="x"), Item(name="y", port=80)),
    )


@table
class Either:
    """One setting that is a table or a list of strings."""

    place: Inner | tuple[str, ...] | None = setting("a place", default=None, form=NAME)


def test_list_of_strings_may_replace_a_table(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    for text, value in {"": None, "place = ['a', 'b']": ("a", "b"), "[place]\nsize = 7": Inner(size=7)}.items():
        file.write_text(text)
        assert load(Either, file) == Either(place=value)
    assert from_string(Inner | tuple[str, ...] | None, "a, b") == ["a", "b"]
    assert differences(Either(place=("a",)), Either(place=Inner())) == ("place",)
    assert differences(Either(place=Inner()), Either(place=Inner(size=7))) == ("place.size",)
    for wrong in (["a b"], [7], 7):
        with pytest.raises(ConfigError, match="place"):
            build(Either, {"place": wrong}, "a file")


def test_home_directory_is_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/someone")
    assert build(Outer, {"word": "one", "place": "~/x"}, "s", Path("/etc")).place == Path("/home/someone/x")


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({}, "word is missing: a word; must be one of one, two"),
        ({"word": "three"}, "word = 'three': must be one of one, two"),
        ({"word": 1}, "word = 1: must be one of one, two"),
        ({"word": "one", "flag": 1}, "flag = 1: must be true or false"),
        ({"word": "one", "place": ""}, "place = '': must be a path"),
        ({"word": "one", "maybe": 3}, "maybe = 3: must be a path"),
        ({"word": "one", "tags": "a"}, "tags = 'a': must be a list of strings, each 1 to 63 letters"),
        ({"word": "one", "tags": ["a", "-"]}, "tags = ['a', '-']: must be a list of strings, each 1 to 63 letters"),
        ({"word": "one", "meta": {"k": 1}}, "meta = {'k': 1}: must be a table of strings"),
        ({"word": "one", "inner": 1}, "inner = 1: must be a table"),
        ({"word": "one", "inner": {"size": 0}}, "inner.size = 0: must be a whole number from 1 to 10 (bytes)"),
        ({"word": "one", "inner": {"size": 11}}, "inner.size = 11: must be a whole number from 1 to 10 (bytes)"),
        ({"word": "one", "inner": {"size": True}}, "inner.size = True: must be a whole number"),
        ({"word": "one", "inner": {"size": 5.0}}, "inner.size = 5.0: must be a whole number"),
        ({"word": "one", "inner": {"ratio": float("nan")}}, "inner.ratio = nan: must be a number from 0 to 1"),
        ({"word": "one", "items": {"name": "x"}}, "items = {'name': 'x'}: must be a list of tables, written [[items]]"),
        ({"word": "one", "items": [{"name": "x"}, {}]}, "items[1].name is missing: a name; must be 1 to 63"),
        ({"word": "two", "flag": True}, "flag = True: does not go with word two"),
        ({"word": "one", "inner": {"siz": 1}}, "inner.siz is not a known setting; the nearest is inner.size"),
        ({"word": "one", "ratio": 1}, "ratio is not a known setting; the nearest is inner.ratio"),
        ({"word": "one", "items": [{"prot": 1}]}, "items[0].prot is not a known setting; the nearest is items[0].port"),
        ({"word": "one", "zzz": 1}, "zzz is not a known setting; the nearest is "),
    ],
)
def test_invalid_value_is_named_in_the_error(values: dict[str, object], sentence: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build(Outer, values, "/etc/a.toml")
    assert str(caught.value).startswith(f"/etc/a.toml: {sentence}")


def test_secret_stays_out_of_the_error() -> None:
    with pytest.raises(ConfigError) as caught:
        build(Outer, {"word": "one", "secret": "hunter 2"}, "s")
    assert "hunter" not in str(caught.value)
    assert "secret = …: must be" in str(caught.value)


@pytest.mark.parametrize(
    "content",
    [
        "\ufeffWord = 'one'\r\n[INNER]\r\nSize = 7\r\n".encode(),
        b"word = 'one'\r[inner]\rsize = 7\r",
    ],
)
def test_byte_order_mark_and_all_line_endings_are_accepted(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "a.toml").write_bytes(content)
    loaded = load(Outer, tmp_path / "a.toml")
    assert (loaded.word, loaded.inner.size) == ("one", 7)


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    for name, content, sentence in [
        ("missing", None, "can't be read: no such file or directory"),
        ("broken", b"a = ", "is not valid TOML: Invalid value (at end of document)"),
        (
            "latin",
            b'a = "\xe4"',
            "is not valid TOML: expected UTF-8, but line 1 has the byte 0xe4; save the file as UTF-8",
        ),
        ("large", b"#" * 2_000_000, "a configuration file exceeds 1 MiB"),
    ]:
        path = tmp_path / name
        if content is not None:
            path.write_bytes(content)
        with pytest.raises(ConfigError) as caught:
            read_toml(path)
        assert str(caught.value).startswith(f"{path}: {sentence}")
    with pytest.raises(ConfigError, match="can't be read: is a directory"):
        read_toml(tmp_path)


def test_file_without_read_permission_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "a.toml"
    path.touch(mode=0)
    if os.geteuid() == 0:
        # Root can read any file, so use a path below a file, which fails in the same call.
        with pytest.raises(ConfigError, match="can't be read: not a directory"):
            read_toml(path / "below")
    else:
        with pytest.raises(ConfigError, match="can't be read: permission denied"):
            read_toml(path)


@pytest.mark.parametrize(
    ("form", "good", "bad"),
    [
        (
            ADDRESS,
            ["127.0.0.1:1", "[::1]:8310", "[fe80::1%eth0.100]:1", "[fe80::1%2]:1"],
            ["", "host:1", "1.2.3.4", "1.2.3.4:0", "1.2.3.4:65536", "::1:80", ":1", "[fe80::1%eth 0]:1", "[::1%a@b]:1"],
        ),
        (NAME, ["a", "A-1", "x" * 63], ["", "-a", "a-", "a.b", "a_b", "x" * 64, "a\n"]),
        (FQDN, ["coord", "a.b.c", "coord."], ["", ".", "a..b", "a" * 64, "a b"]),
        (
            DASHBOARD,
            ["", "https://g.example/d?var={{Service.Name}}&dc={{Datacenter}}"],
            ["g.example", "javascript:alert(1)", "https://g.example/{{Node}}", "https://g.example/a b"],
        ),
        (PUBLIC_KEY, ["rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"], ["", "x" * 39, "x" * 41, "\\" * 40]),
    ],
)
def test_formats_accept_only_valid_strings(form: Format, good: list[str], bad: list[str]) -> None:
    assert [text for text in good if form.find_error(text) is not None] == []
    assert [text for text in bad if form.find_error(text) is None] == []


def test_address_is_split() -> None:
    assert split_address("127.0.0.1:80") == ("127.0.0.1", 80)
    assert split_address("[fd00::1]:80") == ("fd00::1", 80)


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (int, "12", 12),
        (int, "x", "x"),
        (float, "1.5", 1.5),
        (bool, "TRUE", True),
        (bool, "0", False),
        (bool, "maybe", "maybe"),
        (tuple[str, ...], "a, b,", ["a", "b"]),
        (Path | None, "/x", "/x"),
    ],
)
def test_string_is_converted_or_left_for_validation(kind: object, text: str, value: object) -> None:
    assert from_string(kind, text) == value


def test_every_setting_is_described() -> None:
    keys = [row.key for row in describe(Outer)]
    assert {"word", "inner", "inner.size", "extra.ratio", "items", "items[].name"} <= set(keys)
    assert len(keys) == len(set(keys))


def test_error_in_a_file_names_its_line(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    start = '# one\nword = "one"\ntext = """\n[inner]\nsize = 1\n"""\n'
    for end, expected in (
        ("[inner]\n# two\nSize = 0", "inner.size = 0: must be a whole number from 1 to 10 (bytes) (line 9)"),
        ('[[items]]\nname = "a"\n[[items]]\n', "items[1].name is missing: a name; must be 1 to 63 … (line 9)"),
        ("items = [\n{ name = 1 }]", "items[0].name = 1: must be 1 to 63 … (line 7)"),
        ('inner . "size" = 0', "inner.size = 0: must be a whole number from 1 to 10 (bytes) (line 7)"),
        ("wrod = 2", "wrod is not a known setting; the nearest is word (line 7)"),
    ):
        file.write_text((start + end).replace('text = """', 'meta.text = """'))
        with pytest.raises(ConfigError) as error:
            load(Outer, file)
        beginning, _, line = expected.partition("…")
        assert str(error.value).startswith(f"{file}: {beginning.strip()}"), error.value
        assert str(error.value).endswith(line.strip()), error.value


@pytest.mark.parametrize(
    ("kind", "start"),
    [
        (str, "an IP address"),
        (tuple[str, ...], "a list of strings, each an IP address"),
        (dict[str, str], "a table of strings, each an IP address"),
    ],
)
def test_description_of_a_format_names_its_container(kind: object, start: str) -> None:
    assert Setting(help="", default="", form=HOST).allowed(kind).startswith(start)
