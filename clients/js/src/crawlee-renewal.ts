// Builds a fresh request for the retry of a navigation, which we call a "renewal".
//
// Crawlee 3 runs the program's hooks and adds the session's cookies before it calls its HTTP client. For a renewal we
// let it do that again, and take the request that it would send.
import type { Context } from "./crawlee-hooks.js";
import type { GotRequest } from "./got.js";

/** The key of a request's `Origin`. Our first hook adds it to the options, which Crawlee passes to the HTTP client. */
export const ORIGIN = Symbol("origin");

/** The navigation of Crawlee from which an HTTP request was built. */
export interface Origin {
  context: Context;
  /** Receives the request of a renewal. If this is set, the HTTP client calls it and sends nothing. */
  take?(request: GotRequest): void;
}

/** The HTTP client ends a navigation with this error after it has passed the request to `take`. */
export const TAKEN = new Error("this navigation has only built a request");

export class Renewals {
  /** Runs a navigation. It is missing if this version of Crawlee has no such method. */
  navigate?: (context: Context) => Promise<void>;
  /** For the context of each renewal, the function that takes its request. */
  readonly #takers = new WeakMap<Context, Origin["take"]>();

  /** Returns what our first hook adds to the options of got, which is the HTTP library of Crawlee 3. */
  mark(context: Context): { [ORIGIN]?: Origin } {
    if (!this.navigate) return {};
    return { [ORIGIN]: { context, take: this.#takers.get(context) } };
  }

  isRenewal(context: Context): boolean {
    return this.#takers.has(context);
  }

  /** Returns the request that Crawlee would now send for this navigation. */
  async renew(origin: Origin): Promise<GotRequest> {
    const context = { ...origin.context };
    const { state } = context.request;
    let taken: GotRequest | undefined;
    this.#takers.set(context, (request) => {
      taken = request;
    });
    try {
      await this.navigate?.(context);
    } catch (error) {
      if (!taken) throw error;
    } finally {
      context.request.state = state;
    }
    if (!taken) throw new Error("crawl-leases: this crawler has navigated without its HTTP client");
    return { ...taken, [ORIGIN]: origin };
  }
}
