"""Makes a fake site require a login, or the solution of a challenge.

The cookie `pass` shows that a visitor has logged in or solved the challenge, and is valid only from their address.
"""

from crawling.web import Site, Visit

Response = tuple[int, dict[str, str], str]

LOGIN_FORM = '<form method="post" action="/login"><button>Log in</button></form>'
QUESTION = 21
CHALLENGE = f"""<p data-question="{QUESTION}">One moment</p>
<script>fetch("/answer", {{method: "POST", body: 2 * {QUESTION}}}).then(() => location.reload())</script>"""


def set_cookie(visit: Visit) -> dict[str, str]:
    return {"Set-Cookie": f"pass={visit.address}; Path=/"}


def has_cookie(visit: Visit) -> bool:
    return f"pass={visit.address}" in visit.headers.get("cookie", "").split("; ")


def require_login(site: Site) -> None:
    def policy(visit: Visit) -> Response | None:
        if (visit.method, visit.path) == ("POST", "/login"):
            return 303, {"Location": "/mail", **set_cookie(visit)}, ""
        return (200, {}, LOGIN_FORM) if visit.path.startswith("/mail") and not has_cookie(visit) else None

    site.policy = policy


def require_pass(site: Site, status: int, header: str) -> None:
    """Answers with a challenge until the visitor has posted its solution. Only /public needs none."""

    def policy(visit: Visit) -> Response | None:
        if (visit.method, visit.path, visit.body) == ("POST", "/answer", b"%d" % (2 * QUESTION)):
            return 200, set_cookie(visit), "Passed"
        return None if visit.path == "/public" or has_cookie(visit) else (status, {header: "challenge"}, CHALLENGE)

    site.policy = policy
