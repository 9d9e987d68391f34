"""A part of the spider when it runs with scrapy-rotating-proxies."""

from rotating_proxies.policy import BanDetectionPolicy


class CaptchaPolicy(BanDetectionPolicy):
    """Gives scrapy-rotating-proxies the same rule as ours."""

    def response_is_ban(self, request, response):
        return b"captcha" in response.body or super().response_is_ban(request, response)
