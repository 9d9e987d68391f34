"""Finds the arguments of a library's call that it does not pass on to its transport."""

import inspect
from types import FrameType


def calling_frame(module: str, function: str, start: FrameType | None = None) -> FrameType | None:
    """Returns the innermost running call of this function, within this thread or task."""
    frame = start or inspect.currentframe()
    while frame and not (frame.f_code.co_name == function and frame.f_globals.get("__name__") == module):
        frame = frame.f_back
    return frame
