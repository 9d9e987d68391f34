"""Tests that a page's WebRTC sends no packets past the proxy. They would show the address of the crawler's machine."""

import os
import socketserver
import subprocess
import sys
import threading

import pytest
from crawling import REPOSITORY
from crawling.run import MIDDLEWARE, crawl
from test_crawls import IN_BROWSER, browser  # noqa: F401
from test_docs import code_blocks
from test_forwarder import with_installed_chromium

pytestmark = [pytest.mark.group("browsers"), pytest.mark.needs("chromium")]

#: The open frame keeps the page loading until the STUN server has answered, or the browser has no way to ask it.
PAGE = """<body><iframe></iframe><script>
    frames[0].document.open();
    const peer = new RTCPeerConnection({ iceServers: [{ urls: "stun:127.0.0.1:PORT" }] });
    peer.onicecandidate = ({ candidate }) => {
        if (candidate && candidate.type != "srflx") return;
        document.body.append(`Gathered by ${navigator.userAgent}`);
        frames[0].document.close();
    };
    peer.createDataChannel("data");
    peer.setLocalDescription();
</script>"""
#: The beginning of a STUN success response with 12 bytes of attributes, and its attribute XOR-MAPPED-ADDRESS.
SUCCESS = bytes.fromhex("0101 000c")
ADDRESS = bytes.fromhex("0020 0008 0001 a147 e112a643")


@pytest.fixture
def packets(shop):
    """Every page of the shop asks a STUN server on loopback for its address. This is what that server has received."""
    received = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            packet, socket = self.request
            received.append(packet)
            socket.sendto(SUCCESS + packet[4:20] + ADDRESS, self.client_address)

    with socketserver.UDPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        shop.page = 200, {}, PAGE.replace("PORT", str(server.server_address[1]))
        yield received
        server.shutdown()


@pytest.mark.parametrize(
    ("settings", "leaks"),
    [
        ({"ADDONS": {}}, True),
        ({}, False),
        ({"ADDONS": {}, "DOWNLOADER_MIDDLEWARES": MIDDLEWARE, "PLAYWRIGHT_CONTEXTS": {"default": {}}}, False),
    ],
    ids=["plain", "addon", "old-line-and-early-launch"],
)
def test_scrapy_playwright_sends_no_packets_and_keeps_its_flags(shop, packets, browser, tmp_path, settings, leaks):  # noqa: F811
    browser["PLAYWRIGHT_LAUNCH_OPTIONS"]["args"] += ["--user-agent=own-flag", "--ignore-certificate-errors"]
    (result,) = crawl(tmp_path, [(shop.https, IN_BROWSER)], **browser, **settings).results.values()
    assert "Gathered by own-flag" in result["text"]
    assert bool(packets) == leaks


def test_the_recipe_for_a_browser_sends_no_packets(web, shop, packets):
    web.name(shop, ["shop.example.com"])
    ((_, _, recipe),) = code_blocks(REPOSITORY / "docs/crawlers/browsers.md")
    command = [sys.executable, "-c", with_installed_chromium(recipe).replace('"eu"', '"six"')]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "clients/python/src")}
    assert "Gathered by" in subprocess.check_output(command, env=environment, text=True, timeout=300)
    assert packets == []
