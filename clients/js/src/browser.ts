import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { check, type LeaseOptions } from "./options.js";
import type { Place } from "./places.js";
import { type Sender, Turns } from "./turns.js";

const ERROR_PAGE_MS = 5000;
const POLL_MS = 20;

type BrowserResponse = { status(): number; headers(): Record<string, string> } | null;
export type Navigation = { url: string; method: string };

/** What the pages of Playwright and Puppeteer have in common. */
export interface BrowserPage {
  goto(url: string, options?: object): Promise<BrowserResponse>;
  content(): Promise<string>;
  url(): string;
  mainFrame(): unknown;
}

/** Browsers name a network error only in its message. They abort a navigation for a download or another navigation. */
export function isNetworkError(error: unknown): boolean {
  return /net::ERR_(?!ABORTED|BLOCKED)|NS_ERROR_/.test(`${error}`);
}

interface Hooks extends Pick<Sender<Navigation, unknown>, "defer"> {
  prepare(user: string): unknown;
  /** Only the first navigation leaves this place while it waits, because the later ones belong to a handler. */
  place?: Place;
}

/** Makes `page.goto` wait for a turn, report the response, and retry. */
export function takeTurns(page: BrowserPage, turns: Turns<Navigation>, { prepare, defer, place }: Hooks): void {
  const goto = page.goto.bind(page);
  const closed = new AbortController();
  const events = page as BrowserPage & NodeJS.EventEmitter;
  // For an error status without a body, Chromium fails the navigation, and only this event has the response.
  let latest: BrowserResponse = null;
  events.on("response", (response) => {
    if (response.request().isNavigationRequest() && response.frame() === page.mainFrame()) latest = response;
  });
  events.once("close", () => closed.abort(new Error("the page was closed")));
  page.goto = async (url, options) => {
    check(URL.canParse(url), "page.goto needs a whole URL, such as https://shop.example.com/");
    if (!/^https?:/i.test(url)) return goto(url, options);
    let shown: string | undefined;
    const send = async ({ url }: Navigation, user: string) => {
      // Otherwise a URL with a fragment would only scroll, and an old error page would look like a new one.
      if (shown || page.url().startsWith("chrome-error:")) await goto("about:blank");
      await prepare(user);
      shown = url;
      latest = null;
      const value = await goto(url, options).catch(async (error) => {
        // Chromium shows its error page a moment later, which would interrupt the next navigation.
        for (let waited = 0; isNetworkError(error) && waited < ERROR_PAGE_MS; waited += POLL_MS) {
          if (page.url().startsWith("chrome-error:")) break;
          await sleep(POLL_MS);
        }
        if (`${error}`.includes("ERR_HTTP_RESPONSE_CODE_FAILURE") && latest && latest.status() >= 400) return latest;
        throw error;
      });
      // A page has no content while its script is taking it elsewhere.
      const body = turns.options.rule ? await page.content().catch(() => "") : "";
      return { url: page.url(), status: value?.status() ?? 304, headers: value?.headers() ?? {}, body, value };
    };
    // If the document has come, a timeout is the fault of something else that the page loads.
    const isLocal = (error: Error) =>
      error.name === "TimeoutError" ? latest?.status() === 200 : !isNetworkError(error) && error.name !== "LeaseError";
    const sender = { send, isLocal, defer, place, browser: true, signal: closed.signal };
    place = undefined;
    const reply = await turns.load({ url, method: "GET" }, sender);
    // The caller must not take the page of a control request for its own.
    if (shown !== url) await goto("about:blank");
    return reply.value;
  };
}

/** The session of one browser context. Without the option `session`, it gets a random name. */
export class BrowserSession {
  /** The proxy that the context has to use. */
  readonly proxy: { server: string; username: string; password: string };
  readonly #turns: Turns<Navigation>;
  #isPortChecked = false;

  constructor({ session = `browser-${randomUUID()}`, ...options }: LeaseOptions = {}) {
    this.#turns = new Turns({ session, ...options });
    const { origin, user, password } = this.#turns.forwarder;
    this.proxy = { server: origin, username: user, password };
  }

  /** Makes `page.goto` wait for a turn, report the response, and retry. */
  attach(page: BrowserPage): void {
    const prepare = async () => {
      this.#isPortChecked ||= await this.#turns.forwarder.asksForUserName();
      check(this.#isPortChecked, "forwarder must name the port that asks for a user name, or contexts share exits");
    };
    takeTurns(page, this.#turns, { prepare });
  }
}
