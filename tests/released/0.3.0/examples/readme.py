import requests
from crawl_leases import lease

with lease("eu", target="shop.example.com") as proxy:
    answer = requests.get("https://shop.example.com/", proxies=proxy.requests)
    if answer.status_code == 403:
        proxy.banned()  # The next request uses another exit.
