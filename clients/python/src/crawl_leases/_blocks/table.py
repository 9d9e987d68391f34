"""The signs of known blocks. The first sign that matches names the block.

`make manifests` generates this file from config/known-blocks.json.
"""

# fmt: off
# ruff: noqa: E501

MAX_BODY_BYTES = 32_768
ADVICE = {"exit": "Exits with other addresses may help.", "browser": "Only a browser can help, and other exits will not.", "either": "Other exits or a browser may help.", "neither": "Neither other exits nor a browser will help."}

#: The columns are name, title, helps, statuses, header, value, tag, attribute, unless and texts.
ROWS: list[tuple[str, str, str, list[int], str, str, str, str, list[str], list[str]]] = [
    ("cloudflare-challenge", "Cloudflare's challenge", "browser", [200, 403, 429, 503], "cf-mitigated", "challenge", "", "", [], []),
    ("cloudflare-block", "Cloudflare's block page", "exit", [403], "", "", "div", "id=\"cf-error-details\"", [], []),
    ("cloudflare-pay-per-crawl", "Cloudflare's demand for payment (pay per crawl)", "neither", [402], "crawler-price", "", "", "", [], []),
    ("aws-waf", "the challenge of AWS WAF", "browser", [202], "x-amzn-waf-action", "challenge", "", "", [], []),
    ("aws-waf-captcha", "the captcha of AWS WAF", "browser", [405], "x-amzn-waf-action", "captcha", "", "", [], []),
    ("vercel", "Vercel's challenge", "browser", [403, 429], "x-vercel-mitigated", "challenge", "", "", [], []),
    ("datadome-block", "DataDome's block page", "exit", [401, 403], "", "", "script", ".captcha-delivery.com/", [], ["'t':'bv'"]),
    ("datadome", "DataDome's challenge", "browser", [401, 403], "x-dd-b", "", "", "", [], []),
    ("datadome", "DataDome's challenge", "browser", [401, 403], "", "", "script", ".captcha-delivery.com/", [], []),
    ("akamai-block", "Akamai's block page", "either", [403], "", "", "", "", [], ["errors&#46;edgesuite&#46;net"]),
    ("akamai-block", "Akamai's block page", "either", [403], "", "", "", "", [], ["https://errors.edgesuite.net/"]),
    ("akamai-challenge", "Akamai's challenge", "browser", [200, 428], "", "", "div", "id=\"sec-if-cpt-container\"", [], []),
    ("akamai-challenge", "Akamai's challenge", "browser", [200], "", "", "meta", "bm-verify=", [], ["; URL='", "http-equiv=\"refresh\""]),
    ("akamai-challenge", "Akamai's challenge", "browser", [428], "", "", "", "", [], ["\"sec-cp-challenge\""]),
    ("imperva", "Imperva's block page", "either", [200, 403], "", "", "iframe", "src=\"/_Incapsula_Resource?", [], []),
    ("imperva", "Imperva's block page", "either", [200], "", "", "script", "src=\"/_Incapsula_Resource?", [], ["</script>\r\n<body>\r\n</body></html>"]),
    ("imperva", "Imperva's block page", "either", [200, 403], "", "", "", "", [], ["<title>Pardon Our Interruption</title>", "reeseSkipExpirationCheck"]),
    ("perimeterx", "the challenge of HUMAN (PerimeterX)", "browser", [307, 403], "", "", "meta", "content=\"px-captcha\"", [], []),
    ("perimeterx", "the challenge of HUMAN (PerimeterX)", "browser", [403], "", "", "div", "id=\"px-captcha\"", [], []),
    ("perimeterx", "the challenge of HUMAN (PerimeterX)", "browser", [200], "", "", "div", "id=\"px-captcha\"", ["hidden", "display:none", "display: none"], []),
    ("f5", "F5's block page", "either", [200, 403], "", "", "", "", [], ["<title>Request Rejected</title>", "Your support ID is"]),
    ("kasada", "Kasada's challenge", "browser", [429], "x-kpsdk-ct", "", "", "", [], ["KPSDK"]),
    ("fastly", "Fastly's challenge", "browser", [200], "", "", "", "", [], ["<title>Client Challenge</title>", "/_fs-ch-"]),
    ("anubis", "the challenge of Anubis", "browser", [200, 401, 403], "", "", "script", "id=\"anubis_challenge\"", [], []),
    ("siteground", "SiteGround's challenge", "either", [202], "sg-captcha", "challenge", "", "", [], []),
    ("sucuri-block", "Sucuri's block page", "exit", [403], "x-sucuri-block", "", "", "", [], []),
    ("sucuri-challenge", "Sucuri's challenge", "browser", [200, 307, 403], "", "", "", "", [], ["sucuri_cloudproxy_js", "<title>You are being redirected...</title>"]),
    ("amazon", "Amazon's captcha", "exit", [200, 503], "", "", "form", "action=\"/errors/validateCaptcha", [], []),
    ("amazon", "Amazon's captcha", "exit", [200, 503], "", "", "form", "action=\"/errors_page/validateCaptcha", [], []),
    ("ebay", "eBay's challenge", "either", [200], "", "", "", "", [], ["<title>Pardon Our Interruption...</title>", "splashui"]),
    ("google", "Google's captcha", "exit", [302], "location", "/sorry/index?continue=", "", "", [], []),
    ("google", "Google's captcha", "exit", [302], "location", "//www.google.com/sorry/", "", "", [], []),
    ("immoscout24", "the challenge of ImmoScout24", "either", [200, 401, 405], "", "", "", "", [], ["<title>Ich bin kein Roboter - ImmobilienScout24</title>"]),
    ("weibo", "Weibo's check of new visitors", "browser", [200], "", "", "", "", [], ["<title>Sina Visitor System</title>", "/js/visitor/"]),
    ("yandex", "Yandex's captcha", "either", [200, 302], "x-yandex-captcha", "captcha", "", "", [], []),
    ("linkedin", "status 999, with which LinkedIn blocks", "exit", [999], "", "", "", "", [], []),
    ("shopify", "status 430, with which Shopify blocks", "exit", [430], "", "", "", "", [], []),
]
