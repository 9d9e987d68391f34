// Uses the options and the argument that are new.
import { CheerioCrawler, Configuration } from "@crawlee/cheerio";
import type { LeaseOptions } from "crawl-leases";
import { leaseCrawler } from "crawl-leases/crawlee";

export const options: LeaseOptions = { selector: { geo: "eu" }, deadline: 60 };
export const crawler: CheerioCrawler = leaseCrawler(CheerioCrawler, options, {}, new Configuration());
