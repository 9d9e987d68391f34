"""The versions of the libraries that the adapters work with. pip checks them only if an extra is named."""

import logging
import re
from contextlib import suppress
from functools import cache
from importlib import metadata

from .errors import ConfigurationError

log = logging.getLogger("crawl_leases")

#: The extras of pyproject.toml, with the oldest version of each library that they need.
NEEDED = {
    "aiohttp": {"aiohttp": "3.12"},
    "crawlee": {"crawlee": "1.11"},
    "curl_cffi": {"curl_cffi": "0.18"},
    "httpx": {"httpx": "0.28"},
    "playwright": {"playwright": "1.50"},
    "requests": {"requests": "2.32"},
    "scrapy": {"scrapy": "2.14", "tldextract": "3.1"},
}
#: The first version of a library that is known not to work. Its pre-releases do not work either.
TOO_NEW = {"aiohttp": "4", "httpx": "1"}
#: The newest version that our tests use, for libraries whose minor releases change what we rely on.
TESTED = {"scrapy": "2.20"}


class UnsupportedVersion(ConfigurationError, ImportError):
    """It is an ImportError too, for programs that import an adapter only if they can."""


def requirement(library: str, oldest: str) -> str:
    return f"{library}>={oldest}" + (f",<{TOO_NEW[library]}" if library in TOO_NEW else "")


def require(extra: str) -> None:
    """Raises one error that names each library of this extra that is too old or too new. Call it before the import."""
    problems = []
    requirements = []
    for library, oldest in NEEDED[extra].items():
        try:
            installed = metadata.version(library)
        except metadata.PackageNotFoundError:
            continue  # A bundled program may have the library without its metadata.
        if _numbers(installed) < _numbers(oldest):
            problems.append(f"{library} {oldest} or later, but {installed} is installed")
        elif library in TOO_NEW and _numbers(installed) >= _numbers(TOO_NEW[library]):
            problems.append(f"{library} before version {TOO_NEW[library]}, but {installed} is installed")
        else:
            continue
        requirements.append(f"'{requirement(library, oldest)}'")
    if problems:
        raise UnsupportedVersion(
            f"crawl_leases.{extra} needs {', and '.join(problems)}. Run: pip install {' '.join(requirements)}"
        )


@cache
def warn_if_untested(library: str) -> None:
    """Warns once in a process. Call it when the program has set up its log."""
    with suppress(metadata.PackageNotFoundError):
        installed = metadata.version(library)
        tested = TESTED[library]
        if _numbers(installed) > _numbers(tested):
            log.warning(
                f"crawl-leases was tested with {library} up to {tested}, but {installed} is installed. If the crawl "
                f"goes wrong, upgrade crawl-leases, or run: pip install '{library}=={tested}.*'"
            )


def _numbers(version: str) -> list[int]:
    """Returns the major and the minor number of a version."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
