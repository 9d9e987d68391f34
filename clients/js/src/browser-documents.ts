// Follows the HTML documents that a tab of Playwright or Puppeteer loads.
//
// A challenge often replaces itself with the real page after `goto` has returned. browser.ts uses this module to wait
// for that next document, and to read its text.
import { setTimeout as sleep } from "node:timers/promises";

/** The time between two looks at a page that is loading. */
export const POLL_MS = 20;
/** The time that a refused page with a script gets to ask for its next document. */
const RELOAD_MS = 8000;
/** The time that a document gets to arrive after the page has asked for it. */
const LOAD_MS = 30_000;
/** Matches a script or a refresh tag. Without either, a page cannot reload itself. */
const MAY_RELOAD = /<script|\sonload=|http-equiv=["']?refresh/i;

export interface BrowserResponse {
  status(): number;
  headers(): Record<string, string>;
}

/** What the pages of Playwright and Puppeteer have in common. */
export interface BrowserPage {
  goto(url: string, options?: object): Promise<BrowserResponse | null>;
  content(): Promise<string>;
  url(): string;
  mainFrame(): unknown;
}

/** Follows the documents of a tab, because a page may replace itself after `goto` has got its response. */
export class Documents {
  /** The last response to a navigation. For an error status without a body, Chromium fails `goto`, and shows it only here. */
  latest: BrowserResponse | null = null;
  /** The last response that the browser has read to its end. A redirect or a download is never read. */
  parsed: BrowserResponse | null = null;
  /** The URL of the last navigation or redirect. */
  requestedUrl?: string;
  /** The headers of that request, as far as the library shows them. */
  requestHeaders?: Record<string, string>;
  /** Until when the present navigation may take. It is 0 while there is none. */
  #loadingUntil = 0;

  constructor(private readonly page: BrowserPage & NodeJS.EventEmitter) {
    const isOwn = (request: { isNavigationRequest(): boolean; frame(): unknown }) =>
      request.isNavigationRequest() && request.frame() === page.mainFrame();
    page.on("request", (request) => {
      if (!isOwn(request)) return;
      this.#loadingUntil = performance.now() + LOAD_MS;
      this.requestedUrl = request.url();
      this.requestHeaders = request.headers();
    });
    page.on("requestfailed", (request) => {
      if (isOwn(request)) this.#loadingUntil = 0;
    });
    page.on("response", (response) => {
      if (isOwn(response.request())) this.latest = response;
    });
    page.on("domcontentloaded", () => {
      this.parsed = this.latest;
      this.#loadingUntil = 0;
    });
  }

  /** Forgets the earlier documents before a new attempt begins. */
  forget(): void {
    this.latest = null;
    this.parsed = null;
    this.requestedUrl = undefined;
  }

  /** Returns the body of a response. It is empty while the body is still coming, or once the page has been replaced. */
  async source(response: BrowserResponse | null): Promise<string> {
    if (!response || response !== this.parsed) return "";
    return (response as BrowserResponse & { text(): Promise<string> }).text().catch(() => "");
  }

  /** Returns the document that follows this one, or nothing if the page stays as it is. */
  async next(shown: BrowserResponse, signal: AbortSignal): Promise<BrowserResponse | undefined> {
    const isWhole = shown === this.parsed;
    // A page has no content while its script is taking it elsewhere.
    const content = await this.page.content().catch(() => undefined);
    const mayHaveScript = content === undefined || MAY_RELOAD.test(content);
    const mayReload = !isWhole || mayHaveScript || "refresh" in shown.headers();
    const start = performance.now();
    while (!this.parsed || this.parsed === shown) {
      const reloadEnd = mayReload ? start + RELOAD_MS : start;
      const loadEnd = Math.min(this.#loadingUntil, start + LOAD_MS);
      if (performance.now() >= Math.max(reloadEnd, loadEnd)) return undefined;
      await sleep(POLL_MS, undefined, { signal });
    }
    return this.parsed;
  }
}
