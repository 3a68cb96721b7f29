"""Derivation of secrets from passwords during a guessing attack, and the mapping of roles to policies."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.errors import BusyError
from coordd_agent.etcd import passwords
from coordd_agent.etcd.passwords import Passwords, policy_of, role_of

MAX_OF_HOST, MAX_OF_USER = 192, 16


@pytest.fixture
def order(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace the key derivation, and return a list that receives the user of each call."""
    order = []

    def derive(salt: str, user: str, password: str) -> str:
        order.append(user)
        return password

    monkeypatch.setattr(passwords, "derive_secret", derive)
    return order


async def test_guessing_one_password_does_not_block_other_logins(order: list[str]) -> None:
    known = Passwords()
    guesses = [asyncio.ensure_future(known.secret("s", "root", str(guess))) for guess in range(3 * MAX_OF_USER)]
    await asyncio.sleep(0)
    assert await known.secret("s", "ann", "hers") == "hers"
    assert order.index("ann") <= 2
    assert await known.secret("s", "root", "own", "10.0.0.9") == "own", "from another host"
    known.remember("s", "root", "right", "secret")
    assert await known.secret("s", "root", "right") == "secret"
    outcomes = await asyncio.gather(*guesses, return_exceptions=True)
    assert sum(isinstance(guess, BusyError) for guess in outcomes) == 2 * MAX_OF_USER - 1
    assert await known.secret("s", "root", "more") == "more"


async def test_guessing_many_names_does_not_block_logins_from_other_hosts(order: list[str]) -> None:
    known = Passwords()
    guesses = [
        asyncio.ensure_future(known.secret("s", f"u{guess}", "x", "10.0.0.6")) for guess in range(2 * MAX_OF_HOST)
    ]
    await asyncio.sleep(0)
    assert await known.secret("s", "ann", "hers", "10.0.0.7") == "hers"
    assert order.index("ann") <= 2
    outcomes = await asyncio.gather(*guesses, return_exceptions=True)
    assert sum(isinstance(guess, BusyError) for guess in outcomes) == MAX_OF_HOST - 1
    assert not known._worker.waiting


@pytest.mark.parametrize("cancelled", [0, 1, 47, 48])
async def test_shared_derivation_runs_only_while_a_login_waits(order: list[str], cancelled: int) -> None:
    known = Passwords()
    other, *logins = (asyncio.ensure_future(known.secret("s", user, "x")) for user in ["bob"] + ["ann"] * 48)
    await asyncio.sleep(0)
    for login in logins[:cancelled]:
        login.cancel()
    assert set(await asyncio.gather(other, *logins[cancelled:])) == {"x"}
    await known.secret("s", "last", "x")
    assert order.count("ann") == (cancelled < 48)
    assert not known._derivations


@given(st.text(min_size=1), st.text(min_size=1))
def test_role_name_round_trips_through_a_unique_policy_name(role: str, other: str) -> None:
    assert role_of(policy_of(role)) == role
    assert role == other or policy_of(role) != policy_of(other)
