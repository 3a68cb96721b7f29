"""The former name of `eventually`."""

from tests.support.waiting import eventually as until  # noqa: F401
