// Builds a fresh request for the retry of a navigation, which we call a "renewal".
//
// Crawlee 3 runs the program's hooks and adds the session's cookies before it calls its HTTP client. For a renewal we
// let it do that again, and take the request that it would send.
import type { Context } from "./crawlee-hooks.js";
import type { GotRequest } from "./got.js";

/** The key of a request's `Origin`. Our first hook adds it to the options, which Crawlee passes to the HTTP client. */
export const ORIGIN = Symbol("origin");

/**
 * The Crawlee request, session and context from which an HTTP request was built. The context is held weakly, because
 * the request may be kept for long to test exits with, and the context contains the parsed document.
 */
export interface Origin extends Pick<Context, "request" | "session"> {
  context: WeakRef<Context>;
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
  /** The context of the latest real navigation, which replaces a context that has been garbage collected. */
  #latest?: Context;

  /** Returns what our first hook adds to the options of got, which is the HTTP library of Crawlee 3. */
  mark(context: Context): { [ORIGIN]?: Origin } {
    if (!this.navigate) return {};
    const { request, session } = context;
    const take = this.#takers.get(context);
    if (!take) this.#latest = context;
    return { [ORIGIN]: { request, session, context: new WeakRef(context), take } };
  }

  isRenewal(context: Context): boolean {
    return this.#takers.has(context);
  }

  /** Returns the request that Crawlee would now send for this navigation. */
  async renew(origin: Origin): Promise<GotRequest> {
    const context = { ...(origin.context.deref() ?? this.#latest), request: origin.request, session: origin.session };
    const { state } = origin.request;
    let taken: GotRequest | undefined;
    this.#takers.set(context, (request) => {
      taken = request;
    });
    try {
      await this.navigate?.(context);
    } catch (error) {
      if (!taken) throw error;
    } finally {
      origin.request.state = state;
    }
    if (!taken) throw new Error("crawl-leases: this crawler has navigated without its HTTP client");
    return { ...taken, [ORIGIN]: origin };
  }
}
