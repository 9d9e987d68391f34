// Uses each type and each option of the package.
import { CheerioCrawler } from "@crawlee/cheerio";
import { BrowserSession, LeaseError, type LeaseOptions, type Result, type SiteResponse } from "crawl-leases";
import { leaseCrawler } from "crawl-leases/crawlee";
import { type FetchInit, type FetchOptions, leaseFetch } from "crawl-leases/fetch";
import { leaseContext } from "crawl-leases/playwright";
import type { Browser, BrowserContext, Page } from "playwright";

export const results: Result[] = ["OK", "Banned", "RateLimited", "Error"];

function rule({ url, status, headers, text }: SiteResponse): Result | undefined {
  return status < 400 && `${url} ${headers.location} ${text}`.includes("captcha") ? "Banned" : undefined;
}

const options: LeaseOptions = { pool: "eu", session: "a", site: "example.com", rule, wait: 60, forwarder: "http://127.0.0.1:3128" };
const fetchOptions: FetchOptions = { ...options, concurrency: 4, timeout: 30, tls: { ca: "" } };
const init: FetchInit = { stream: true, method: "GET" };

export const fetch: typeof globalThis.fetch = leaseFetch();
export const response: Promise<Response> = leaseFetch(fetchOptions)("https://example.com/", init);
export const crawler: CheerioCrawler = leaseCrawler(CheerioCrawler, options, {
  requestHandler: ({ $ }) => console.log($("title").text()),
});

export function open(browser: Browser): Promise<BrowserContext> {
  return leaseContext(browser, options, { locale: "de" });
}

export function attach(page: Page): { server: string; username: string; password: string } {
  const session = new BrowserSession(options);
  session.attach(page);
  return session.proxy;
}

export function explain(error: unknown): string[] {
  return error instanceof LeaseError ? [error.reason, ...error.causes, error.message] : [];
}
