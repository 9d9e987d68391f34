"""Reads the header Retry-After, as testing/response-cases.json says."""

import math
import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: A longer wait is cut to this number of seconds, which is one day.
MAX_RETRY_AFTER = 86_400
#: Some APIs send a fraction. If the header is repeated, libraries join its values with commas.
SECONDS = re.compile(r"([0-9]+(?:\.[0-9]+)?) *(?:,|$)")


def retry_after_seconds(
    retry_after: float | str | bytes | None, *, date: str | None = None, now: datetime | None = None
) -> int | None:
    """Returns the whole seconds to wait. The header has seconds or a date, and anything else yields None.

    `date` is the response's header Date. The wait counts from it, because the site's clock may differ from ours.
    """
    if retry_after is None:
        return None
    text = retry_after.decode("latin-1") if isinstance(retry_after, bytes) else str(retry_after)
    if number := SECONDS.match(text.strip()):
        seconds = float(number[1])
    elif end := _parse_date(text):
        start = _parse_date(date or "") or now or datetime.now(UTC)
        seconds = max(0, (end - start).total_seconds())
    else:
        return None
    return math.ceil(min(seconds, MAX_RETRY_AFTER))


def _parse_date(text: str) -> datetime | None:
    try:
        date = parsedate_to_datetime(text)
    except (ValueError, TypeError, OverflowError):
        return None
    return date.replace(tzinfo=date.tzinfo or UTC)
