"""Limits of the replicated state.

Limits affect what a command does, so they must be the same on every server. Changing one requires a
new feature level.
"""

import msgspec

from coordd import limits
from coordd.messages.codec import MAX_LARGE_VALUE_BYTES, MAX_VALUE_BYTES
from coordd.messages.refusals import Refused
from coordd.messages.timeline import KEPT_EVENTS
from coordd.messages.validation import NAME_LENGTH, TEXT_LENGTH, name_refusal, text_refusal

MAX_TIME = (1 << 63) - 1
"""The largest time that SQLite can store. Later times are clamped to it."""
MAX_FAILURE_TEXT = 400
"""In characters. It limits the size of a client's row, together with the number of results there."""
_MAX_LOCK_DELAY_MS = 60_000


class Limits(msgspec.Struct, frozen=True):
    value_bytes: int = MAX_VALUE_BYTES
    large_value_bytes: int = MAX_LARGE_VALUE_BYTES
    large_value_bytes_below_11: int = 1520 * 1024
    key_bytes: int = limits.KV_KEY.size
    key_bytes_below_3: int = 512
    rows_for_one_command: int = 10_000
    keys_deleted_at_once: int = 100_000
    """How many keys one etcd operation may delete, and a lease may have, from feature level 11 on.
    The deletion is atomic, so later writes and linearizable reads wait for several seconds."""
    portion: int = 256
    """Keys that one command deletes or releases from feature level 4 on, if later commands can
    continue the work. That takes about 20 ms."""
    topics: int = 65_536
    """How many topic rows are kept, also of deleted keys (`topics.py`)."""
    deleted_bytes: int = 512 << 20
    """By how much recent deletions may enlarge the watch history (`keys/retention.py`)."""
    deleted_ranges: int = 4_096
    """How many ranges describe the deletions that the history has dropped (`keys/deleted_ranges.py`)."""
    clients: int = 65_536
    replies_for_one_client: int = 1_024
    waiters_for_one_lock: int = 1_024
    held_by_one_session: int = 1_024
    """How many keys a session can hold, and how many locks it can hold or wait for."""
    holders_of_one_lock: int = 4_096
    past_holders_of_one_lock: int = 8
    lock_holders: int = 65_536
    """Current and past holders retained. Beyond this, the oldest past holders are dropped."""
    sessions: int = 65_536
    reserved_sessions: int = 8_192
    """Further sessions that can't be etcd leases, from feature level 13 on."""
    policies_for_one_token: int = limits.TOKEN_LINKS
    prepared_queries: int = 4_096
    events: int = 256
    timeline: int = KEPT_EVENTS


def check_name(what: str, name: str, strict: bool = False, length: int = NAME_LENGTH) -> None:
    refuse_for(name_refusal(what, name, strict, length))


def check_text(what: str, text: str, limit: int = TEXT_LENGTH) -> None:
    refuse_for(text_refusal(what, text, limit))


def refuse_for(refusal: Refused | None) -> None:
    """Raise the refusal that `messages.validation` has returned, if any."""
    if refusal is not None:
        raise refusal


def later(time: int, milliseconds: int) -> int:
    """Return the time that many milliseconds later, within what can be stored."""
    return max(-MAX_TIME, min(MAX_TIME, time + milliseconds * 1_000_000))


def lock_delay_end(now: int, lock_delay_ms: int) -> int:
    """Return when the lock delay of a session that ends now is over, or 0. It is a minute at most."""
    return later(now, min(lock_delay_ms, _MAX_LOCK_DELAY_MS)) if lock_delay_ms > 0 else 0
