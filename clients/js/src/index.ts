// The main entry of the package. The adapters for fetch, Crawlee and Playwright have their own entries.

export { BrowserSession } from "./browser.js";
export { setLog } from "./crawl-log.js";
export { LeaseError } from "./forwarder.js";
export type { LeaseOptions, Result, SiteResponse } from "./options.js";
