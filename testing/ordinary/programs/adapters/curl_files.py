"""Uploads a form and a file, and streams downloads behind redirects.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

from pathlib import Path

from clients import SITE, curl_session
from curl_cffi import CurlMime

report = Path("report.csv")
report.write_text("tea,3\n" * 2000)

with curl_session(base_url=SITE) as session:
    form = CurlMime.from_list([{"name": "report", "filename": "report.csv", "local_path": report}])
    print(session.post("/moved/307/echo", data={"kind": "prices"}, multipart=form).text)
    form.close()
    with report.open("rb") as file:
        print(session.put("/echo", content=file).text)
    for name, path in {"near": "/moved/302/packed", "far": "/long-redirect", "untidy": "/untidy-redirect"}.items():
        with session.stream("GET", path) as response:
            print(name, response.status_code, response.url)
            Path("files", name).write_bytes(b"".join(response.iter_content()))
    with session.stream("GET", "/feed") as response:
        for line in response.iter_lines():
            print(session.get(line.decode()).text)
