"""Has no retries of its own, and gets its pages over plain HTTP from the forwarder: script_forwarder.py POOL URL"""

import os
import socket
import subprocess
import sys
import time

import requests

pool, url = sys.argv[1:]
with socket.create_server(("127.0.0.1", 0)) as free:
    address = f"127.0.0.1:{free.getsockname()[1]}"
connect = ["kubectl", "px", "connect", "--listen", address]

with subprocess.Popen([*connect, "--listen-without-auth=none", "--pool", pool]) as forwarder:
    try:
        while subprocess.run([*connect, "--check"], capture_output=True).returncode != 0:
            assert forwarder.poll() is None
            time.sleep(0.1)
        for page in (url, os.environ["BANNING_SITE"], os.environ["BUSY_SITE"]):
            response = requests.get(page, proxies={"http": f"http://-:x@{address}"}, timeout=120)
            assert response.text.startswith("Hello"), (page, response.text)
    finally:
        forwarder.terminate()
