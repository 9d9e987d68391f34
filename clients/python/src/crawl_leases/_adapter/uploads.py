"""A request's body can be sent again if it comes from a file that can be rewound."""

from typing import Any


def position_in(body: Any) -> int | None:
    """Returns the present position in a body, or None unless that is a file that can be rewound."""
    try:
        return int(body.tell()) if body.seekable() else None
    except (AttributeError, OSError, ValueError):
        return None
