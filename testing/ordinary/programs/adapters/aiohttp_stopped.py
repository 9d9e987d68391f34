"""Mirrors pages with a queue and workers. Ctrl-C cancels them, and the next run fetches what is missing.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import asyncio
from pathlib import Path

import aiohttp
from clients import SITE, aiohttp_session


async def work(session, queue):
    while True:
        file = await queue.get()
        async with session.get(f"{SITE}/slow/{file.name}") as response:
            file.write_bytes(await response.read())
        queue.task_done()


async def main(files):
    queue = asyncio.Queue()
    for file in files:
        queue.put_nowait(file)
    async with aiohttp_session(connector=aiohttp.TCPConnector(limit=3)) as session, asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work(session, queue)) for _ in range(5)]
        await queue.join()
        for worker in workers:
            worker.cancel()


wanted = [Path(f"files/{number}") for number in range(18)]
asyncio.run(main([file for file in wanted if not file.exists()]))
