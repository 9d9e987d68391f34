"""The private names of other libraries that we use because no public hook exists. Each library has one module here.

A new version of a library may drop any of them. So its module declares each `Feature` that needs such names, and checks
them as soon as the object exists that should have them.
"""

import logging
from importlib import metadata
from operator import attrgetter

from ..errors import ConfigurationError

log = logging.getLogger("crawl_leases")


class Feature:
    """Something that we can do only with private names of a library.

    `library` is its name for pip. `loss` ends the sentence "The library lacks this name, so ...".
    """

    def __init__(self, library: str, loss: str) -> None:
        self._library = library
        self._loss = loss
        #: It becomes false for the rest of the process when a name is missing.
        self.is_on = True

    def check(self, owner: object, *names: str) -> bool:
        """Returns whether the feature is on. It turns off if `owner` lacks one of the names, which may have dots."""
        if self.is_on and (name := _first_missing(owner, names)):
            self.turn_off(name)
        return self.is_on

    def turn_off(self, missing_name: str) -> None:
        """Turns the feature off, with a warning the first time."""
        if self.is_on:
            self.is_on = False
            log.warning("%s", self._explain(missing_name))

    def require(self, owner: object, *names: str) -> None:
        """Raises an error if a name is missing. Use it for those that keep a request on its proxy."""
        if name := _first_missing(owner, names):
            raise ConfigurationError(self._explain(name))

    def _explain(self, name: str) -> str:
        try:
            installed = f"{self._library} {metadata.version(self._library)}"
        except metadata.PackageNotFoundError:
            installed = self._library
        return f"{installed} lacks {name}, so {self._loss}. Upgrade crawl-leases, or install an older {self._library}"


def _first_missing(owner: object, names: tuple[str, ...]) -> str | None:
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            return f"{getattr(owner, '__name__', type(owner).__name__)}.{name}"
    return None
