"""The ban policy for crawls in which spider.py uses scrapy-rotating-proxies, for comparison with our client."""

from rotating_proxies.policy import BanDetectionPolicy


class CaptchaPolicy(BanDetectionPolicy):
    """Also counts a page with the word "captcha" as a ban, as the rule `spider.captcha` does for our client."""

    def response_is_ban(self, request, response):
        return b"captcha" in response.body or super().response_is_ban(request, response)
