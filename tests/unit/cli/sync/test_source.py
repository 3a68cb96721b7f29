"""Tests that directories and files become the expected keys, or an error that names the cause."""

import os
import re
from pathlib import Path

import pytest

from coordd import limits
from coordd.errors import ConfigError
from coordd.messages.codec import MAX_VALUE_BYTES
from coordd_cli.keys.sync import source
from coordd_cli.keys.sync.source import read_source

SAME_KEYS = {
    "app.json": '{"on": true, "db": {"v": 1.10, "hosts": ["é", 80, {"a": 1e3}]}, "a/b": "x\\ny\\n", "none": {}}',
    "app.toml": 'on = true\n"a/b" = """\nx\ny\n"""\n[db]\nv = 1.10 # c\nhosts = [\n"é", 80,\n{a = 1e3},\n]\n[none]\n',
    "app.YML": "---\non: true\ndb:\n  v: 1.10 # c\n  hosts:\n  - é\n  - 80\n  - a: 1e3\na/b: |\n  x\n  y\nnone: {}\n---\n",
}
ALIAS_BOMB = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(20))


def read(path: Path, text: str) -> dict[str, str]:
    path.write_text(text, encoding="utf-8")
    return {key: value.decode() for key, value in read_source(path).values.items()}


@pytest.mark.parametrize("name", SAME_KEYS)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_formats_and_encodings_give_the_same_keys(tmp_path: Path, name: str, encoding: str, newline: str) -> None:
    (tmp_path / name).write_text(SAME_KEYS[name], encoding=encoding, newline=newline)
    hosts = '["é",80,{"a":1e3}]'.encode()
    assert read_source(tmp_path / name).values == {"on": b"true", "db/v": b"1.10", "db/hosts": hosts, "a/b": b"x\ny\n"}


@pytest.mark.parametrize(
    ("name", "template", "values"),
    [
        ("a.yaml", "a: %s", ["no", "010", "1.10", "~", "null", "", "12:30", "2026-1-2", "0x1F", "True"]),
        ("a.json", '{"a": %s}', ["-0", "1E+2", "null", "false", "9" * 5000]),
        ("a.toml", "a = %s", ["0o755", "+1_000", "-inf", "1979-05-27 07:32:00.5Z", "2026-01-02", "07:32:00"]),
    ],
    ids=["yaml", "json", "toml"],
)
def test_values_stay_as_written(tmp_path: Path, name: str, template: str, values: list[str]) -> None:
    for value in values:
        assert read(tmp_path / name, template % value) == {"a": value}


def test_toml_keys_strings_and_comments_are_not_taken_for_values(tmp_path: Path) -> None:
    lines = [
        "1.2 = 3.5e0 # it's = [",
        "t = {10 = 0x1, 11 = [[1], 0b1], 12.true = false}",
        r's = "= 1 \" # \\"',
        "m = '''a = 1\n''b''''",
        'q = """"= 2\\""""',
        "[3.4]\n5 = ''\n[[6]]\n7 = 8\n[[6]]",
    ]
    assert read(tmp_path / "a.toml", "\n".join(lines)) == {
        **{"1/2": "3.5e0", "t/10": "0x1", "t/11": '[[1],"0b1"]', "t/12/true": "false"},
        **{"s": '= 1 " # \\', "m": "a = 1\n''b'", "q": '"= 2"', "3/4/5": "", "6": '[{"7":8},{}]'},
    }


def test_yaml_list_quotes_what_is_no_json_literal(tmp_path: Path) -> None:
    assert read(tmp_path / "a.yaml", "a: [80, '80', !!str 80, no, 010, null]") == {
        "a": '[80,"80","80","no","010",null]'
    }


def test_yaml_merges_yield_to_own_keys_and_earlier_merges(tmp_path: Path) -> None:
    keys = read(tmp_path / "a.yaml", "a: &a {x: 1, y: 1}\nb: &b {y: 2, z: &z 2}\nc: {x: 3, <<: [*a, *b], '<<': *z}")
    assert {key: keys[key] for key in keys if key[0] == "c"} == {"c/x": "3", "c/y": "1", "c/z": "2", "c/<<": "2"}


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.json", '{"a": {"b": 1}, "a": {"c": 1}}', "duplicate key 'a'"),
        ("a.json", '{"a": {"b": 1}, "a/b": 1}', "duplicate key 'a/b'"),
        ("a.json", '{\n// c\n"a": 1}', "line 2, column 1: JSON does not allow comments"),
        ("a.json", '[{"key": "a"}]', "kv import"),
        ("a.json", '{"a": "\\ud800"}', "is not valid UTF-8"),
        ("a.json", '{"a":' * 70 + "1" + "}" * 70, "nesting exceeds"),
        ("a.json", "[" * 200_000, "nesting exceeds"),
        ("a.json", f'{{"a": "{"x" * (MAX_VALUE_BYTES + 1)}"}}', "the value of a exceeds 512 KiB"),
        ("a.toml", "a = 1\nb = 010\n", "line 2"),
        ("a.yaml", "a: 1\na: 2", "line 2: duplicate key 'a'"),
        ("a.yaml", "a: 1\n---\nb: 2", "line 2: a second document"),
        ("a.yaml", "a: !include b", "unsupported tag !include"),
        ("a.yaml", "a:\n\tb: 1", "line 2, column 1: YAML does not allow tabs"),
        ("a.yaml", "a: 'x\nb: 1\n", "begins in line 1"),
        ("a.yaml", "é: 1\nb: \x1b", "line 2: YAML does not allow the character U+001B"),
        ("a.yaml", "a: {{ b }}", "a key must be a scalar"),
        ("a.yaml", "a: &a [*a]", "*a is undefined or recursive"),
        ("a.yaml", "a:\n\xa0\xa0b: 1", "line 2: the key '\\xa0\\xa0b' has a no-break"),
        ("a.yaml", "a:\xa01\nb: 1", "line 1: invisible character (no-break space)"),
        ("a.yaml", "```yaml\na: 1\n```", "Markdown code fence"),
        ("a.yaml", '"\\Uffffffff"', "escape"),
        ("a.yaml", "a:\n\ufeffb: 1", "line 2: invisible character (zero width no-break space)"),
        ("a.yaml", "a: 1\n\u200bb: 1", "line 2: the key '\\u200bb' has"),
        ("a.yaml", "a: @project.version@", "quote a value that begins with @"),
        ("a.yaml", "a: *.example.com", "quote a value that begins with *"),
        ("a.yaml", "a: Error: none", "quote a value that contains ': '"),
        ("a.yaml", 'a: "C:\\Users"', "use single quotes"),
        ("a.yaml", "a: 1\n{{- if .Values.b }}\nb: 1", "render the template first"),
        ("a.yaml", "a: 1\n<<<<<<< HEAD\nb: 1\n=======", "resolve the merge conflict"),
        ("a.yaml", "<<: 1", "<< requires a mapping"),
        ("a.yaml", "a=1", "the single value 'a=1'"),
        ("a.yaml", "[" * 100, "nesting exceeds"),
        ("a.yaml", ALIAS_BOMB, "the expansion of YAML aliases exceeds"),
        ("a.ini", "a=1", "expected a directory, or a file"),
    ],
    ids=lambda value: value[:24],
)
def test_invalid_file_is_refused_with_the_cause(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*{re.escape(message)}"):
        read(tmp_path / name, text)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in ("root/db/url", "root/db/.swp", "root/.git/config", "root/..data/mounted", "root-2/secret"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"\xff\r\n")
    return tmp_path / "root"


def test_directory_gives_exact_bytes_of_visible_files_and_inner_links(root: Path) -> None:
    (root / "alias").symlink_to("db")
    (root / "mounted").symlink_to("..data/mounted")
    (root.parent / ".current").symlink_to(root)
    assert read_source(root.parent / ".current").values == dict.fromkeys(
        ("alias/url", "db/url", "mounted"), b"\xff\r\n"
    )


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ("../root-2/secret", "outside"),
        ("..", "outside"),
        (".git/config", "hidden path"),
        (".", "form a loop"),
        ("link", "too many levels"),
        ("missing", "no such file"),
    ],
)
def test_bad_link_is_refused(root: Path, target: str, message: str) -> None:
    (root / "link").symlink_to(target)
    with pytest.raises(ConfigError, match=f"link: .*{message}"):
        read_source(root)


@pytest.mark.parametrize(("link", "path"), [("current", "current"), ("..data", ".")], ids=["git-sync", "configmap"])
def test_versions_are_not_mixed_if_a_link_is_switched_during_the_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, link: str, path: str
) -> None:
    for name in ("a", "b"):
        (tmp_path / name).symlink_to(f"{link}/{name}")
        for version in ("..1", "..2"):
            (tmp_path / version).mkdir(exist_ok=True)
            (tmp_path / version / name).write_text(version)
    (tmp_path / link).symlink_to("..1")

    def read_then_switch(file: Path, _limit: object) -> bytes:
        content = file.read_bytes()
        (tmp_path / link).unlink()
        (tmp_path / link).symlink_to("..2")
        return content

    monkeypatch.setattr(source, "read_bytes", read_then_switch)
    with pytest.raises(ConfigError, match="changed while it was read"):
        read_source(tmp_path / path)
    assert read_source(tmp_path / path).values == {"a": b"..2", "b": b"..2"}


def test_file_that_cannot_be_a_key_is_refused(root: Path) -> None:
    (root / os.fsdecode(b"c\xff")).touch()
    with pytest.raises(ConfigError, match="is not valid UTF-8"):
        read_source(root)
    (root / "b").write_bytes(bytes(MAX_VALUE_BYTES + 1))
    with pytest.raises(ConfigError, match="b: has 524289 bytes"):
        read_source(root)
    os.mkfifo(root / "a")
    with pytest.raises(ConfigError, match="a: is not a regular file"):
        read_source(root)


@pytest.mark.parametrize("limit", ["SYNC_ENTRIES", "SYNC_BYTES"])
def test_source_size_is_bounded(root: Path, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(limits, limit, getattr(limits, limit)._replace(size=1))
    with pytest.raises(ConfigError, match="sync it in parts"):
        read_source(root)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("a.yaml", "r: [{enabled: False, limit: ~}]", '[{"enabled":false,"limit":null}]'),
        ("a.yaml", "r: [True, TRUE, FALSE, Null, NULL]", "[true,true,false,null,null]"),
        ("a.yaml", "r:\n-\n- True:\n- ''", '[null,{"True":null},""]'),
        ("a.yaml", "r: [.50, 1., +1.10]", "[0.50,1.0,1.10]"),
        (
            "a.yaml",
            "r: ['False', !!str ~, tRue, no, 010, 1_0, +49, .]",
            '["False","~","tRue","no","010","1_0","+49","."]',
        ),
        ("a.toml", "r = [1_000, +1.50, '1_0', 0o755, +inf]", '[1000,1.50,"1_0","0o755","+inf"]'),
    ],
)
def test_list_items_keep_their_type(tmp_path: Path, name: str, text: str, value: str) -> None:
    assert read(tmp_path / name, text) == {"r": value}


TOML_1_1 = {
    "{\nb = 1 }": {"a/b": "1"},
    "{ # c\r\nb = 1 }": {"a/b": "1"},
    "{b = 1\r\n}": {"a/b": "1"},
    "{b = 1, }": {"a/b": "1"},
    "{\n1 = 1.10, # }\n2.3 = [0x1F],\n}": {"a/1": "1.10", "a/2/3": '["0x1F"]'},
    r'"\e"': {"a": "\x1b"},
    r'"\x41"': {"a": "A"},
    "07:32": {"a": "07:32"},
    "2026-01-02 07:32Z": {"a": "2026-01-02 07:32Z"},
}


@pytest.mark.parametrize("value", TOML_1_1)
def test_toml_1_1_is_read(tmp_path: Path, value: str) -> None:
    assert read(tmp_path / "a.toml", f"a = {value}\n") == TOML_1_1[value]


INVALID_TOML = ["", "{= 1}", r'"C:\Users"', "10.0.0.10:8080", "1\nb.", r'"C:\xampp"', "25:61", "{b\n= 1}"]


@pytest.mark.parametrize("value", INVALID_TOML)
def test_invalid_toml_is_refused(tmp_path: Path, value: str) -> None:
    with pytest.raises(ConfigError, match=r"a\.toml: .*\(at "):
        read(tmp_path / "a.toml", f"a = {value}\n")


@pytest.mark.parametrize(
    "text",
    [
        "<<: {a: 1, b: 1}\n<<: {a: '1', c: 2}",
        "<<: {a: 1}\n<<: {a: 2}\na: 3",
        "<<: {b: 1}\n<<: [{a: 1}, {a: 2}]",
        "<<: {a: 1}\n<<: [{a: 1}, {a: 2}]",
        "<<: {a: {b: 1, c: 2}}\n<<: {a: {c: 2, b: 1}}",
    ],
)
def test_yaml_merges_are_accepted_if_their_order_is_irrelevant(tmp_path: Path, text: str) -> None:
    assert read(tmp_path / "a.yaml", text)


@pytest.mark.parametrize("text", ["<<: {a: [1]}\n<<: {a: ['1']}", "<<: {a: {b: 1}}\n<<: {a: {b: 2}}"])
def test_yaml_merges_are_refused_if_their_order_matters(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match="line 2: two << merges set 'a'"):
        read(tmp_path / "a.yaml", text)
