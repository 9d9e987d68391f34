// The adapter for Playwright.
import type { Browser, BrowserContext, BrowserContextOptions } from "playwright-core";
import { BrowserSession } from "./browser.js";
import { check, type LeaseOptions } from "./options.js";

/**
 * Opens a context with a session of its own. In its pages, `goto` waits until the site's rate allows a request, reports
 * the response, and retries.
 */
export async function leaseContext(
  browser: Browser,
  options: LeaseOptions = {},
  contextOptions: BrowserContextOptions = {},
): Promise<BrowserContext> {
  check(browser?.newContext, "leaseContext needs a Browser of Playwright. For Puppeteer, use BrowserSession");
  check(!contextOptions.proxy, "leave out proxy, because the context uses the forwarder");
  const session = new BrowserSession(options);
  const context = await browser.newContext({ ...contextOptions, proxy: session.proxy });
  return context.on("page", (page) => session.attach(page));
}
