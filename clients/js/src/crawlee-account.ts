// Lets the pages of a browser share their cookies if the program has named a `session`. It works in Crawlee 3.
//
// Without us, the pages of a browser share one context and one of Crawlee's sessions. We give each page a context of
// its own, and Crawlee then gives it a new session too. So we limit the pool to one session, which carries the cookies.
import type { Context } from "./crawlee-hooks.js";
import { setSessionPoolDefaults } from "./crawlee-private.js";

// These types have the parts of Crawlee 3 that this file uses.
export interface AccountOptions {
  launchContext?: { useIncognitoPages?: boolean };
  persistCookiesPerSession?: boolean;
  sessionPoolOptions?: { maxPoolSize?: number };
}
interface Cookie {
  domain: string;
  path: string;
}
interface BrowserContext {
  page: object;
  browserController: { getCookies(page: object): Promise<Cookie[]> };
  session?: { setCookies(cookies: Cookie[], url: string): void };
}

/** The cookies of one account. Crawlee stores those of a navigation, and this class adds those of a request handler. */
export class AccountCookies {
  #isShared = false;
  /** The cookies that each request had after its navigation, as JSON. */
  readonly #beforeHandler = new WeakMap<object, Set<string>>();

  /** Makes the crawler's pages share their cookies, unless the program has asked Crawlee to keep them apart. */
  share(crawler: object, given: AccountOptions): void {
    if (given.launchContext?.useIncognitoPages || given.persistCookiesPerSession === false) return;
    if (given.sessionPoolOptions?.maxPoolSize !== undefined) return;
    // All crawlers store their sessions under one key, so the next account would start with the cookies of this one.
    setSessionPoolDefaults(crawler, { maxPoolSize: 1, persistenceOptions: { enable: false } });
    this.#isShared = true;
  }

  async afterNavigation(context: Context): Promise<void> {
    if (!this.#isShared) return;
    const cookies = await cookiesOf(context as Context & BrowserContext);
    this.#beforeHandler.set(context.request, new Set(cookies.map((cookie) => JSON.stringify(cookie))));
  }

  /** Stores only the cookies that the handler has changed, because another page may have renewed the others. */
  async afterHandler(context: Context): Promise<void> {
    if (!this.#isShared) return;
    const browser = context as Context & BrowserContext;
    const known = this.#beforeHandler.get(context.request);
    for (const cookie of await cookiesOf(browser)) {
      if (known?.has(JSON.stringify(cookie))) continue;
      browser.session?.setCookies([cookie], `https://${cookie.domain.replace(/^\./, "")}${cookie.path}`);
    }
  }
}

/** Returns the cookies of a page, or none if the program has closed it. */
function cookiesOf({ browserController, page }: BrowserContext): Promise<Cookie[]> {
  return browserController.getCookies(page).catch(() => []);
}
