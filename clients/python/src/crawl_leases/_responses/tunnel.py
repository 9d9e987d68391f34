"""Tells whether a request has passed its proxy, and quotes what the proxy has answered.

`NetworkError` reads the exception of an HTTP library, and `control_connect` tests a proxy. No quote shows its password.

Two cases cannot be told apart at once. Over plain HTTP, a site's own 402 looks like that of the proxy until another
page has come through that exit. And a vendor's 503 at its limit on connections can look like a dead host, so a crawl
of many hosts can lose a few pages to it.
"""

import asyncio
import os
import re
import ssl
import sys
from base64 import b64encode
from collections.abc import Mapping
from contextlib import closing
from functools import cache
from typing import Any
from urllib.parse import unquote, urlsplit

from .._lease.exit import Exit, hide_password
from .proxy_errors import find_failure

#: The timeout of a control CONNECT, which tests whether a proxy opens any tunnel at all.
CONTROL_SECONDS = 10
#: The most characters of a proxy's answer that a message quotes.
MAX_ANSWER = 200
#: The idle seconds after which a connection is closed when a proxy is at fault. A vendor may limit our connections.
IDLE_SECONDS = 1.0
#: A proxy that refuses a CONNECT with one of these would refuse it for any site.
PROXY_FAULTS = (402, 407, 429)
#: Over plain HTTP, a response with one of these headers and such a value names a proxy as its author.
AUTHORS = {
    "proxy-status": "error=",
    "x-squid-error": "ERR_",
    "server": "tinyproxy",
    # Vendors send these. Any value counts.
    "x-brd-err-code": "",
    "x-soax-error": "",
    "x-webshare-reason": "",
    "zyte-error-type": "",
}
#: Besides the header of RFC 9209, each vendor has its own, such as X-Error-Description or X-Webshare-Reason.
ERROR_HEADER = re.compile(r"(?im)^(?:proxy-status|[\w-]{0,40}\b(?:err|reason)[\w-]*):[^\r\n]*")
#: A status line whose status is 300 or more.
REFUSAL_LINE = re.compile(r"HTTP/\S+ (?P<status>[3-9]\d\d)(?P<reason>[^\r\n]*)")
#: How OpenSSL, curl, rustls, Chromium and Firefox say that they do not accept a certificate.
BAD_CERTIFICATE = re.compile(
    r"certificate verify failed|curl: \(60\)|InvalidCertificate\(|net::ERR_CERT_|SEC_ERROR_[A-Z]|SSL_ERROR_BAD_CERT"
)
#: What Chromium says after a 407 on a connection that has worked before. It says the same after a site's 401.
NO_CREDENTIALS = "net::ERR_INVALID_AUTH_CREDENTIALS"

#: Returns the TLS context for https:// proxies. It is cached, because loading the CAs takes long.
_tls = cache(ssl.create_default_context)


class NetworkError:
    """What the exception of an HTTP library says about the proxy. Create it outside of the `except` block."""

    def __init__(self, error: BaseException) -> None:
        self._error = error
        self._causes = _with_causes(error)
        failure = find_failure(self._causes)
        self.is_unreachable = failure is not None and failure.head is None
        #: The status line and the headers, as far as they have come. None if the request has passed the proxy.
        self.head = (failure.head or b"").decode(errors="replace") if failure else None
        refusal = REFUSAL_LINE.match(self.head or "")
        #: The status and the reason with which the proxy has refused the request, if it has.
        self.status: int | None = int(refusal["status"]) if refusal else None
        self._reason: str = refusal["reason"] if refusal else ""
        self.may_be_407 = self.status == 407 or NO_CREDENTIALS in str(error)
        #: The certificate of an https:// proxy does not count, because such a proxy is unreachable.
        self.is_bad_certificate = failure is None and any(BAD_CERTIFICATE.search(str(it)) for it in self._causes)

    def explain(self, exit: Exit) -> str:
        """Returns what happened. The exception says the same afterwards, and no longer shows the password."""
        answer = self._describe(exit)
        hide_password(self._error, exit)
        if self._is_unsafe_to_show(exit):
            _replace_message(self._error, answer)
        elif self.status is not None:
            _add_to_message(self._error, answer)
        return answer

    def _describe(self, exit: Exit) -> str:
        """Returns a short text about the error, which has no password."""
        kind = _kind_of(self._error)
        if self.status is not None:
            return quote_answer(self.status, self._reason, self.head or "", exit)
        if self.is_unreachable:
            numbers = [it.errno for it in self._causes if isinstance(it, OSError) and it.errno and it.errno > 0]
            details = os.strerror(numbers[-1]) if numbers else kind
            return f"the proxy is unreachable ({details})"
        if self.is_bad_certificate:
            details = next((it.verify_message for it in self._causes if hasattr(it, "verify_message")), kind)
            return f"the site's certificate is not accepted ({details})"
        if self.head is None:
            return f"no response ({kind})"
        return f"the proxy opened no tunnel ({kind})"

    def _is_unsafe_to_show(self, exit: Exit) -> bool:
        """Whether the proxy has put the password, a flood of text or control characters into the exception."""
        if len(self._reason) > MAX_ANSWER or not self._reason.isprintable():
            return True
        texts = [self.head or "", *(f"{cause} {cause!r}" for cause in self._causes)]
        # `_hide` changes a text only if that has the password, apart from decoding it.
        return any(_hide(text, exit) != unquote(text) for text in texts)


def _kind_of(error: BaseException) -> str:
    """Returns the name of the error's class. A browser has one class for all errors, so its code counts instead."""
    browser_code = re.match(r"Page\.goto: (?:net::)?([A-Z_]{5,60})\b", str(error))
    return browser_code[1] if browser_code else type(error).__name__


def _is_response_error_of_aiohttp(error: BaseException) -> bool:
    """Such an error shows its attributes `message` and `headers` instead of `args`."""
    return hasattr(error, "request_info")


def _replace_message(error: BaseException, answer: str) -> None:
    """Makes the exception show nothing but the answer, not even its causes."""
    error.args = (answer,)
    error.__cause__ = None
    error.__context__ = None
    if _is_response_error_of_aiohttp(error):
        vars(error).update(message=answer, headers=None)


def _add_to_message(error: BaseException, answer: str) -> None:
    """Makes the exception show the answer too."""
    if _is_response_error_of_aiohttp(error):
        vars(error).update(message=answer)
        return
    *others, last = error.args or [""]
    if isinstance(last, str):
        error.args = (*others, f"{last}: {answer}".lstrip(": "))
    else:
        error.args = (*error.args, answer)


def _with_causes(error: BaseException) -> list[BaseException]:
    """Returns the exception, followed by its causes."""
    causes = [error]
    # The caller may be handling an earlier error, which is then the context of this one.
    unrelated = sys.exception()
    while True:
        cause = causes[-1].__cause__ or causes[-1].__context__
        if cause is None or cause in (unrelated, *causes):
            return causes
        causes.append(cause)


def names_proxy(headers: Mapping[str, str]) -> bool:
    """Whether the headers show that a proxy has written this response, and not the site."""
    return any(name in headers and text in headers[name] for name, text in AUTHORS.items())


def quote_answer(status: int, reason: str, head: str, exit: Exit) -> str:
    """Returns a proxy's answer for a message. It is short and escaped, and lacks our login, which it may repeat."""
    errors = ", ".join(ERROR_HEADER.findall(head))
    text = _hide(f"{reason.strip()} ({errors})" if errors else reason, exit).strip()[:MAX_ANSWER]
    escaped = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
    answer = f"the proxy answered {status} {escaped}".rstrip()
    return answer if len(answer) <= MAX_ANSWER else f"{answer[: MAX_ANSWER - 3]}..."


def _hide(text: str, exit: Exit) -> str:
    """Replaces the proxy's password with asterisks, in all encodings in which it may appear.

    Encoders disagree about which characters need a percent sign, so the text is decoded and searched again.
    """
    login = exit.playwright
    if not (password := login.get("password")):
        return unquote(text)
    as_in_form = password.replace(" ", "+")
    as_in_quotes = password.replace("\\", "\\\\").replace('"', '\\"')
    forms = {password, as_in_form, as_in_quotes}
    for encoding in ("utf-8", "latin-1"):
        for secret in (password, f"{login['username']}:{password}"):
            encoded = secret.encode(encoding, "replace")
            forms |= {b64encode(encoded).decode().rstrip("="), encoded.decode(errors="replace")}
    pattern = re.compile("|".join(map(re.escape, sorted(forms, key=len, reverse=True))))
    return pattern.sub("***", unquote(pattern.sub("***", text)))


async def connect_to_proxy(exit: Exit, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    proxy = urlsplit(exit.url)
    tls = _tls() if proxy.scheme == "https" else None
    port = proxy.port or (443 if tls else 80)
    return await asyncio.open_connection(proxy.hostname, port, ssl=tls, **options)


async def control_connect(exit: Exit, target: str, seconds: float | None = CONTROL_SECONDS) -> bool:
    """Whether the proxy opens a tunnel to `target`, which is "host:port". It runs in the background loop."""
    login = f"Proxy-Authorization: {exit.authorization}\r\n" if exit.authorization else ""
    try:
        async with asyncio.timeout(seconds):
            reader, writer = await connect_to_proxy(exit)
            with closing(writer):
                writer.write(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n".encode())
                status_line = await reader.readline()
                _, _, from_status = status_line.partition(b" ")
                if from_status.startswith(b"2"):
                    return True
                # Many proxies allow tunnels only to port 443. Such a refusal shows that they work, too.
                return from_status.startswith((b"403", b"405")) and not target.endswith(":443")
    except (OSError, ValueError):
        return False
