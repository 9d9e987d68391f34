"""Uploads and downloads files, and reads a site with an old encoding.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from pathlib import Path

import httpx
from clients import SITE, httpx_arguments

report = Path("report.csv")
report.write_text("tea,3\n" * 2000)

with httpx.Client(base_url=SITE, default_encoding="cp1251", timeout=60, **httpx_arguments()) as client:
    with report.open("rb") as file:
        print(client.post("/echo", data={"kind": "prices"}, files={"report": file, "note": b"new"}).text)
    with report.open("rb") as file:
        print(client.put("/echo", content=file).text)
    print(ascii(client.get("/cyrillic").text))
    with client.stream("GET", "/packed") as response:
        Path("files/packed").write_bytes(b"".join(response.iter_raw()))
        print(response.num_bytes_downloaded)
    with client.stream("GET", "/moved/302/feed", follow_redirects=True) as response:
        print(list(response.iter_lines()), response.history)
    events = set()
    extensions = {"trace": lambda event, _: events.add(event)}
    response = client.get("/digest", auth=httpx.DigestAuth("a", "b"), extensions=extensions)
    print(response.text, "http11.receive_response_body.complete" in events, sorted(response.request.extensions))
