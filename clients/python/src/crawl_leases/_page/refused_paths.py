"""Remembers the pages that were refused, because a redirect to one of them may be the site's way to ban an exit."""

from collections import OrderedDict

from .._responses.outcome import Outcome, Result

#: The refused pages that are remembered, in case a redirect leads to one.
REFUSED_PAGES = 10_000


class RefusedPaths:
    """The pages whose last request has failed, each as its host and path."""

    def __init__(self) -> None:
        self._paths: OrderedDict[str, None] = OrderedDict()

    def note(self, host_and_path: str, result: Result) -> None:
        self._paths.pop(host_and_path, None)
        if result != Result.OK:
            self._paths[host_and_path] = None
            if len(self._paths) > REFUSED_PAGES:
                self._paths.popitem(last=False)

    def is_target_of(self, outcome: Outcome) -> bool:
        """Whether this is a response that looks good, but redirects to a refused page."""
        return outcome.redirect in self._paths and outcome.result == Result.OK
