export { BrowserSession } from "./browser.js";
export { LeaseError } from "./forwarder.js";
export type { LeaseOptions, Result, SiteResponse } from "./options.js";
