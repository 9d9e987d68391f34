"""Logs in, saves the session for later, and goes on with copies of it.

testing/ordinary/compare.py runs this program with our client and through a plain proxy, and expects the same results.
"""

import copy
import pickle

import requests
from clients import SITE, requests_session
from requests.auth import HTTPDigestAuth

with requests_session() as session:
    hooks = {"response": lambda response, **_: print("hook", response.status_code, response.url)}
    response = session.post(f"{SITE}/login", data={"user": "jane"}, hooks=hooks)
    print(response.url, response.text, response.history)
    print(session.get(f"{SITE}/digest", auth=HTTPDigestAuth("jane", "secret")).text)
    for path in ("/missing", "/untidy-redirect"):
        try:
            session.get(SITE + path).raise_for_status()
        except requests.RequestException as error:
            print(path, type(error).__name__)
    saved = pickle.dumps(session)

with pickle.loads(saved) as session:
    for number in range(8):
        print(number, copy.deepcopy(session).get(f"{SITE}/account").text)
    try:
        session.post(f"{SITE}/hang", timeout=(60, 2))
    except requests.Timeout as error:
        print(type(error).__name__, error.request.url)
