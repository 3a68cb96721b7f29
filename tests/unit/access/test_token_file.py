"""Extraction of the secret from token files in common formats."""

import pytest

from coordd.access.token_file import secret_in

SECRET = "sh-Q2_n0XJk"
CONSUL = f"""AccessorID:       986193b5-e2b5-eb26-6264-b524ea60cc6d
SecretID:         {SECRET}
Description:      secret of web
Local:            false
"""


@pytest.mark.parametrize(
    "text",
    [
        SECRET,
        f"  {SECRET}\r\n\n",
        f'"{SECRET}"\n',
        f"# secret of h1\n{SECRET}\n",
        f"accessor  986193b5\nsecret    {SECRET}\n",
        f'{{\n  "accessor": "986193b5",\n  "secret": "{SECRET}"\n}}\n',
        f'{{"accessor":"986193b5","secret":"{SECRET}"}}',
        f"export COORD_TOKEN='{SECRET}'\n",
        f"CONSUL_HTTP_TOKEN={SECRET}",
        CONSUL,
    ],
)
def test_secret_is_found_in_common_formats(text: str) -> None:
    assert secret_in(text) == SECRET


@pytest.mark.parametrize("text", ["", "\n", "''", "# nothing yet\n"])
def test_empty_file_means_the_anonymous_token(text: str) -> None:
    assert secret_in(text) == ""


@pytest.mark.parametrize("text", ["secret", "secret-1", "secret=", "secretid2"])
def test_secret_may_be_any_word(text: str) -> None:
    assert secret_in(text) == text


@pytest.mark.parametrize("text", ["two tokens", "a\nb", "secret a\nsecret b", "s\u00e9cret", "a\0b"])
def test_file_without_exactly_one_token_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="token"):
        secret_in(text)
