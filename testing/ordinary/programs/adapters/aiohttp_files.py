"""Uploads files and forms, and streams downloads to the disk.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio
import io
from pathlib import Path

import aiohttp
from clients import SITE, aiohttp_session

report = Path("report.csv")
report.write_text("tea,3\n" * 2000)
form = aiohttp.FormData({"kind": "prices"})
form.add_field("report", report.open("rb"), filename="report.csv", content_type="text/csv")
uploads = [form, report.open("rb"), report.open(), {"photo": io.BytesIO(b"png" * 999)}]


async def main(download):
    async with aiohttp_session(base_url=SITE) as session:
        for data in uploads:
            async with session.post("/echo", data=data) as response:
                print(await response.text())
        for path in ("/packed", "/item/1"):
            async with session.get(path) as response:
                async for chunk in response.content.iter_chunked(4096):
                    download.write(chunk)
        async with session.get("/feed") as response:
            async for line in response.content:
                async with session.head(line.decode().strip()) as item:
                    print(line, item.status, await item.content.read())


with Path("files/download").open("wb") as file:
    asyncio.run(main(file))
