"""When a redriven message that fails again is waiting again.

A seek backwards asks for each message to take effect once more, as in a rebuild. A redrive from
before the seek therefore counts no longer, but one from after it does, and must not be repeated.
A failure makes a redriven message wait again only if

1. no later seek has moved past the message, so that the failure is a new one,
2. this is its first recorded failure since the seek, because a letter can be sent twice, and
3. the redrive has preceded the seek, by MongoDB's clock. The first two do not show that, because a
   redrive may have been under way during the seek, or have taken an unverified message after it.

A seek of a release up to 0.16 has stored no time, so after it the message stays redriven.
"""

from collections.abc import Sequence

from saferetry._worker.consumer.offsets.letter_state import count_seeks, is_unsent
from saferetry._worker.consumer.offsets.store import Document


def outdated_redrive(offset: int, offsets: Sequence[Document]) -> Document | None:
    """Return what a pending letter's record must match to be reopened, or None if none can be."""
    stored = next((each for each in offsets if is_unsent(offset, [each])), {})
    if "rewound_at" not in stored or stored["replays"][-1] > offset:
        return None
    return {
        "replays": {"$not": {"$gte": count_seeks(offset, offsets)}},
        "at": {"$lt": stored["rewound_at"]},
        "discarded": None,
    }
