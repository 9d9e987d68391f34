"""Reads the header Retry-After."""

import math
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: A longer wait is cut to this number of seconds, which is one day.
MAX_RETRY_AFTER = 86_400


def retry_after_seconds(retry_after: float | str | None, now: datetime | None = None) -> int | None:
    """Returns the whole seconds to wait. The header has seconds or a date, and anything else yields None."""
    if retry_after is None:
        return None
    try:
        value = float(retry_after)
    except (ValueError, OverflowError):
        try:
            date = parsedate_to_datetime(str(retry_after))
            date = date.replace(tzinfo=date.tzinfo or UTC)
            value = (date - (now or datetime.now(UTC))).total_seconds()
        except (ValueError, TypeError, OverflowError):
            return None
    return min(max(0, round(value)), MAX_RETRY_AFTER) if math.isfinite(value) else None
