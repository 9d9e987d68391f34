"""Keeps the WebRTC of scrapy-playwright's browsers from sending packets past the proxy."""

from typing import Any

from .._private import scrapy_playwright as private

#: Chromium obeys the first flag, and its headless shell the second.
CHROMIUM_FLAGS = (
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
)
FIREFOX_PREFERENCES = {"media.peerconnection.enabled": False}


def restrict_webrtc(handler: Any) -> None:
    """Adds to the options with which the handler will launch its browser. The spider's own choice of a value wins.

    This changes the handler and not the settings, which are frozen by the time that a middleware is created.
    """
    browser_type, options = private.launch_options(handler)
    if browser_type == "chromium":
        # If a flag is repeated, the last one counts.
        options["args"] = [*CHROMIUM_FLAGS, *(options.get("args") or ())]
    elif browser_type == "firefox":
        options["firefox_user_prefs"] = FIREFOX_PREFERENCES | (options.get("firefox_user_prefs") or {})
