"""Makes a fake site behave like those that the READMEs in tests/released describe.

Most functions set the site's `policy`, which returns a response for a request, or None for the usual page. The cookie
`pass` shows that a visitor has logged in or solved a challenge, and is valid only from that visitor's address.
"""

from crawling.web import Site, Visit

Response = tuple[int, dict[str, str], str]

LOGIN_FORM = '<form method="post" action="/login"><button>Log in</button></form>'
AMAZON_CAPTCHA = '<form method="get" action="/errors/validateCaptcha"></form>'
QUESTION = 21
CHALLENGE = f"""<p data-question="{QUESTION}">One moment</p>
<script>fetch("/answer", {{method: "POST", body: 2 * {QUESTION}}}).then(() => location.reload())</script>"""


def set_cookie(visit: Visit) -> dict[str, str]:
    return {"Set-Cookie": f"pass={visit.address}; Path=/"}


def has_cookie(visit: Visit) -> bool:
    return f"pass={visit.address}" in visit.headers.get("cookie", "").split("; ")


def is_first_for_its_path(site: Site, visit: Visit) -> bool:
    return sum(earlier.path == visit.path for earlier in site.visits) == 1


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


def show_captcha(site: Site, captcha: Response = (200, {}, AMAZON_CAPTCHA)) -> None:
    """Shows a captcha to the first address that visits the site, and to everybody at /sealed."""

    def policy(visit: Visit) -> Response | None:
        is_blocked = visit.path == "/sealed" or visit.address == site.visits[0].address
        return captcha if is_blocked else None

    site.policy = policy


def redirect_first_address(site: Site) -> None:
    def policy(visit: Visit) -> Response | None:
        is_redirected = visit.path != "/forbidden" and visit.address == site.visits[0].address
        return (302, {"Location": "/forbidden"}, "") if is_redirected else None

    site.policy = policy


def fail_once(site: Site, statuses: dict[str, int]) -> None:
    """Refuses the first request for each path that starts with one of the keys. Otherwise the site stays as it is."""
    usual = site.policy

    def policy(visit: Visit) -> Response | None:
        status = next((status for start, status in statuses.items() if visit.path.startswith(start)), None)
        return (status, {}, "Try again") if status and is_first_for_its_path(site, visit) else usual(visit)

    site.policy = policy


def show_yandex_captcha(site: Site) -> None:
    show_captcha(site, (200, {"x-yandex-captcha": "captcha"}, "<title>A check</title>"))


def serve_one_time_links(site: Site) -> None:
    """Each /link/… redirects to its file only once, and the first request for each file fails."""

    def policy(visit: Visit) -> Response | None:
        if not visit.path.startswith("/link/"):
            return None
        file = visit.path.replace("/link/", "/file/")
        return (302, {"Location": file}, "") if is_first_for_its_path(site, visit) else (410, {}, "Used up")

    site.policy = policy
    fail_once(site, {"/file/": 502})


def echo_uploads(site: Site) -> None:
    site.policy = lambda visit: (200, {}, visit.body.decode())
    fail_once(site, {"/": 429})


def require_ticket(site: Site) -> None:
    """Refuses every request without the cookie `ticket`, and sets that cookie in the refusal."""
    refusal = (429, {"Retry-After": "1", "Set-Cookie": "ticket=1; Path=/"}, "Wait for your turn")
    site.policy = lambda visit: None if "ticket=1" in visit.headers.get("cookie", "") else refusal


def refuse_replays(site: Site) -> None:
    """Accepts each value of X-Nonce only once, and the first request for each path fails."""

    def policy(visit: Visit) -> Response | None:
        used = [earlier.headers.get("x-nonce") for earlier in site.visits[:-1]]
        return (401, {}, "Sign it again") if visit.headers.get("x-nonce") in [None, *used] else None

    site.policy = policy
    fail_once(site, {"/": 429})
