"""The sizes above which a new task is refused.

The server has the same limits, but its error would abort the caller's transaction.

Twin: src/core/limit.c
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Limit:
    """The largest size of a text, in bytes of UTF-8."""

    what: str
    most: int
    hint: str

    def checked(self, text: str | None) -> str | None:
        """Return the text, or raise ValueError if it is too long."""
        # A character has at most four bytes, so most texts need no encoding.
        if text is None or 4 * len(text) <= self.most:
            return text
        if len(text) > self.most or len(text.encode(errors="replace")) > self.most:
            raise ValueError(
                f"{self.what} must not exceed {self.most} bytes: {self.hint}"
            )
        return text


PAYLOAD = Limit(
    "the payload", 100_000_000, "store large values elsewhere, and pass a reference"
)
# enqueue_many sends its payloads as one jsonb, whose own limit is 256 MB.
PAYLOADS = Limit(
    "the payloads of one call", 250_000_000, "call enqueue_many for fewer tasks"
)
HEADERS = Limit("the headers", 65_536, "put large values into the arguments")
PARTITION_KEY = Limit("the partition key", 2_500, "use a hash of the long value")
UNIQUE_KEY = Limit(
    "the task's name and unique key", 2_500, "use a hash of the long value"
)
TASK_NAME = Limit("the name of a task", 2_500, "pass a shorter name")

# Converting an argument takes up to three of Python's 1,000 frames for each level.
MAX_LEVELS = 200
