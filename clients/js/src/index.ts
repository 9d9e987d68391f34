export { BrowserSession } from "./browser.js";
export { setLog } from "./crawl-log.js";
export { LeaseError } from "./forwarder.js";
export type { LeaseOptions, Result, SiteResponse } from "./options.js";
