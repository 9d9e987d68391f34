"""The oldest versions of the libraries that the adapters work with. pip checks them only if an extra is named."""

import re
from importlib import metadata

from .errors import ConfigurationError

#: The extras of pyproject.toml, with what each of them needs.
NEEDED = {
    "aiohttp": {"aiohttp": "3.12"},
    "crawlee": {"crawlee": "1.11"},
    "httpx": {"httpx": "0.28"},
    "requests": {"requests": "2.32"},
    "scrapy": {"scrapy": "2.14", "tldextract": "3.1"},
}


def require(extra: str) -> None:
    """Raises one error that names each library of this extra that is too old."""
    too_old = []
    for library, needed in NEEDED[extra].items():
        try:
            installed = metadata.version(library)
        except metadata.PackageNotFoundError:
            continue  # A bundled program may have the library without its metadata.
        if _numbers(installed) < _numbers(needed):
            too_old.append((f"{library} {needed} or later, but {installed} is installed", f"'{library}>={needed}'"))
    if too_old:
        problems, requirements = zip(*too_old, strict=True)
        raise ConfigurationError(
            f"crawl_leases.{extra} needs {', and '.join(problems)}. Run: pip install {' '.join(requirements)}"
        )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
