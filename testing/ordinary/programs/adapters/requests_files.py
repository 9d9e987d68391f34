"""Uploads files, and streams downloads to the disk.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import shutil
from pathlib import Path

from clients import SITE, requests_session

report = Path("report.csv")
report.write_text("name,price\n" + "tea,3\n" * 2000)

with requests_session() as session:
    with report.open("rb") as file:
        file.readline()
        print(session.post(f"{SITE}/echo", data=file).text)
    with report.open("rb") as file:
        print(session.put(f"{SITE}/moved/307/echo", data=file).text)
    with report.open("rb") as file:
        print(session.post(f"{SITE}/echo", data={"kind": "prices"}, files={"report": file}).text)
    for decodes in (False, True):
        with session.get(f"{SITE}/packed", stream=True) as response, Path(f"files/{decodes}").open("wb") as file:
            response.raw.decode_content = decodes
            shutil.copyfileobj(response.raw, file)
    with session.get(f"{SITE}/feed", stream=True) as response:
        for line in response.iter_lines(decode_unicode=True):
            print(session.get(SITE + line).text)
    print(session.cookies.get_dict())
