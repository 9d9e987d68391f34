DOWNLOADER_MIDDLEWARES = {"crawl_leases.scrapy.LeaseMiddleware": 740}
CRAWL_LEASES_POOL = "eu"
