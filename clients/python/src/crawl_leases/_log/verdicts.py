"""The states that a site can have in the log, and the text of their verdicts.

A verdict is a sentence about the state and its remedy. site_log.py chooses the state, and fills in the template.
"""

from enum import Enum

from .exit_counts import ExitsSeen

#: The verdict for each kind of limit that can hold a crawl back.
AT_LIMIT = {
    "SitePerExit": "The site limits each proxy, so only more proxies make the crawl faster.",
    "SiteTotal": "The site limits all proxies together, so more proxies would not help.",
    "CeilingPerExit": "Your ceiling limits each proxy, so only more proxies make the crawl faster.",
    "Ceiling": "Your ceiling limits all proxies together, so more proxies would not help.",
}
FEW_EXPIRED = "The crawl is healthy, but fetch the pages that have reached their deadline again."
FEW_LOST = 'Some pages were given up, the last one after "{answer}", so fetch them again.'
ALL_BANNED = 'The site has refused the latest requests of each proxy in use ("{answer}"), so pages may be missing.'
#: This is no warning, because a host may have nothing but redirects to another one.
NO_PAGES = (
    "No page has arrived. Redirects and robots.txt do not count, nor does a response for which a rule raises an "
    "exception."
)
RATE_OF_OTHERS = (
    "This crawl was never refused, so the rate was learned from another crawl of this namespace, or an earlier one. "
    "If that fetches other paths, give each crawl a namespace of its own, because all paths of a host share a rate."
)
SUSPICION = (
    'Some pages may be block pages or a login form, so read the earlier warning that a proxy "keeps getting" the same '
    "answer."
)


class State(Enum):
    """The state of a site, with the worst one first. Each value is the template of its verdict."""

    #: If the site has another problem too, that remains its state, and this verdict comes first.
    LOGIN_MOVED = (
        "The login has moved to another address. Pages since then may be those of a logged-out visitor, so check them "
        "or log in again."
    )
    PROXIES_FAIL = (
        "The proxies are failing, so check your balance and your password at the vendor. The last one to fail was "
        '{proxy} ("{answer}").'
    )
    #: It has no verdict, because a remark quotes the reason for the wait.
    NO_PROXY = ""
    BAD_CERTIFICATE = (
        'No proxy gets a page from {origin} ("{answer}"), so check the certificate and the authorities that you trust.'
    )
    HOST_DOWN = (
        'No proxy gets a page from {origin} ("{answer}"), so check the host\'s name and whether it is up; more proxies '
        "would not help."
    )
    BLOCK_PAGES = "The site answers every request with {block}"
    REFUSES_ALL = (
        "The site refuses every request, so check your headers, cookies and login. If those are right, crawl it more "
        "gently or use other proxies."
    )
    DROPPED = "The crawl has stopped before all of its downloads had ended, so pages or files are missing."
    STALLED = "No request has ended lately. The site is slow, or requests wait for their turn; see kubectl px why."
    MOSTLY_BANNED = "The site has banned most proxies{advice}"
    MANY_LOST = 'Many pages have failed ("{answer}"), so check their URLs and your login before you retry them.'
    MANY_ERRORS = "Many requests have got no response, so check the proxies with kubectl px why."
    MANY_REFUSALS = "The site has refused many requests{advice}"
    LONE_STATUS = (
        "Only {proxy} has got the status {status}, for {errors} of its {pages} pages, while other proxies have got "
        '{other_pages} without it. If that status is a ban, let a rule return "Banned" for it.'
    )
    MOSTLY_4XX = "Most pages have the status {status}, so check your URLs, headers and keys."
    MANY_EXPIRED = "Many pages have reached their deadline, so raise it or fetch fewer pages at a time."
    SUSPECT = SUSPICION
    AT_LIMIT = "{limit}"
    HEALTHY = "The crawl is healthy, so there is nothing to do."

    @property
    def is_problem(self) -> bool:
        return self not in (State.AT_LIMIT, State.HEALTHY)


#: These verdicts replace the usual ones if a single exit has shown the problem.
THROUGH_ONE_EXIT = {
    State.PROXIES_FAIL: 'The proxy {proxy} is failing ("{answer}"), so check it with kubectl px why.',
    State.BAD_CERTIFICATE: (
        'Requests through {proxy} get no page ("{answer}"), so check the certificate and the authorities that you '
        "trust."
    ),
    State.HOST_DOWN: 'Requests through {proxy} get no page ("{answer}"). The cause may be that proxy or the site.',
    State.BLOCK_PAGES: "The site answers every request through {proxy} with {block}",
    State.REFUSES_ALL: (
        "The site refuses every request through {proxy}. The cause may be that proxy or the requests themselves."
    ),
    State.MANY_LOST: (
        'Many pages have failed ("{answer}"), all of them through {proxy}. The cause may be that proxy or their URLs.'
    ),
    State.MOSTLY_4XX: (
        "Most pages have the status {status}, and all of those came through {proxy}. The cause may be that proxy or "
        "the requests themselves."
    ),
}
NO_OTHER_EXIT = "No other proxy has been tried for these pages."


def through_one_exit(verdict: str, tried: ExitsSeen) -> str:
    """Completes a verdict of THROUGH_ONE_EXIT. `tried` has the exits of all requests, and not only the failed ones."""
    return f"{verdict} {NO_OTHER_EXIT}" if tried.is_one else verdict
