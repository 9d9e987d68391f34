"""The tasks that tests/e2e/test_gevent.py runs in a Celery worker. They lease from the test pools `six` and `one`.

The broker and the results are files in the folder that the variable CELERY_FOLDER names.
"""

import asyncio
import os

import requests
from celery import Celery

from crawl_leases import lease
from crawl_leases.requests import LeaseSession

folder = os.environ["CELERY_FOLDER"]
app = Celery(broker="filesystem://", backend=f"file://{folder}/results")
app.conf.broker_transport_options = {
    "data_folder_in": f"{folder}/queue",
    "data_folder_out": f"{folder}/queue",
    "control_folder": f"{folder}/control",
    "polling_interval": 0.05,
}
session = LeaseSession("six")


@app.task
def with_lease(url):
    with lease("one") as proxy:
        return requests.get(url, proxies=proxy.requests).text


@app.task
def with_session(url):
    return session.get(url).text


@app.task
def with_asyncio():
    """Runs an event loop. All greenlets see that loop while it runs, so no other task may run at the same time."""
    return asyncio.run(asyncio.sleep(0, "done"))
