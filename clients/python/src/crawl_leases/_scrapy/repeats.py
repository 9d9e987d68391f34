"""Says whether Scrapy's settings and a request's method allow a retry. The `Page` decides whether one is worth it."""

from dataclasses import dataclass

from scrapy import Request

from .._page.case import IDEMPOTENT
from .._page.page import Page
from .._responses.outcome import Outcome, Result


@dataclass(frozen=True)
class Repeats:
    #: The setting CRAWL_LEASES_RETRY_TIMES.
    retry_times: int
    #: The setting RETRY_ENABLED.
    retries_errors: bool

    def has_retry_left(self, request: Request, page: Page, outcome: Outcome) -> bool:
        return page.progress.retries < self.retry_times and self.may_repeat(request, outcome)

    def may_repeat(self, request: Request, outcome: Outcome) -> bool:
        """Whether the settings and the request's method allow any retry after this outcome."""
        if self.retry_times == 0 or request.meta.get("dont_retry") or self.may_have_effect(request, outcome):
            return False
        if outcome.is_block_url:
            return False
        if outcome.result == Result.ERROR and not self.retries_errors:
            # With RETRY_ENABLED off, the only error that is retried is a refusal by the proxy itself.
            return outcome.was_not_sent and bool(outcome.status)
        return True

    def may_have_effect(self, request: Request, outcome: Outcome) -> bool:
        """Whether the site may have carried out a POST that has failed. RetryMiddleware then decides about a retry."""
        if request.method in IDEMPOTENT or outcome.was_not_sent:
            return False
        return outcome.result != Result.OK and not outcome.was_turned_away
