"""Mirrors pages in threads. After Ctrl-C, the next run fetches those that are missing.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from clients import SITE, requests_session


def mirror(number):
    file = Path(f"files/{number}")
    if not file.exists():
        file.write_bytes(session.get(f"{SITE}/slow/{number}").content)


with requests_session() as session, ThreadPoolExecutor(3) as threads:
    try:
        list(threads.map(mirror, range(18)))
    except KeyboardInterrupt:
        threads.shutdown(cancel_futures=True)
        sys.exit(130)
