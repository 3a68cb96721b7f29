"""The exception that becomes an HTTP error response."""

UNKNOWN_TOKEN = "ACL not found"  # noqa: S105  it is a text, not a token


class HttpError(Exception):
    """An error that goes to the client, with its text as the body."""

    def __init__(self, status: int, text: str, *, read: bool | None = None) -> None:
        """`read` says whether the reply has the headers of a read that failed. None stands for yes
        if the error came up during a read, apart from `_ERRORS_WITHOUT_INDEX`."""
        super().__init__(text)
        self.status = status
        self.text = text
        self.read = read
