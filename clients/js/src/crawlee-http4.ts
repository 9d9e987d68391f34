// The wrapper for the HTTP client of Crawlee 4, which has the requests and responses of `fetch`.
//
// It builds a `Sender` for the loop in turns.ts, which gets a "turn" from the forwarder before each request, and
// retries. A `Place` is a page's share of the crawler's concurrency, which it gives up while it waits.
import type { Reply } from "./attempt.js";
import type { ControlRequest } from "./control-request.js";
import { type Crawl, isDownload, type LeasedClient } from "./crawlee-http.js";
import { anySignal } from "./deadline.js";
import type { Forwarder } from "./forwarder.js";
import type { LeaseOptions } from "./options.js";
import { proxyCheck } from "./proxy-probe.js";
import { toResponse } from "./response.js";
import { Turns } from "./turns.js";

type Jar = { getCookieString(url: string): Promise<string> | string };
type Options4 = {
  session?: { cookieJar?: Jar };
  cookieJar?: Jar;
  proxyUrl?: string;
  signal?: AbortSignal;
  timeoutMillis?: number;
  ignoreTlsErrors?: boolean;
};
export type Client4 = { sendRequest(request: Request, options?: Options4): Promise<Response> };

/** A request of Crawlee 4 with the options that were given for it, and the fields that the loop reads. */
type Request4 = { url: string; method: string; headers: Record<string, string>; request: Request; given: Options4 };

/** Converts a control request. It gets neither the session nor the jar of the failed request. */
function toRequest4(control: ControlRequest, { given }: Request4): Request4 {
  const request = new Request(control.url, { method: control.method, headers: control.headers, redirect: "manual" });
  return { ...control, request, given: { ignoreTlsErrors: given.ignoreTlsErrors } };
}

/**
 * Wraps the client of Crawlee 4. It always follows redirects itself, so a page and its redirects share one turn.
 */
export function wrapClient4(
  client: Client4,
  options: LeaseOptions,
  { timeoutMs, newPlace }: Crawl,
  forwarder: Forwarder,
): Client4 & LeasedClient {
  const turns = new Turns<Request4>(options, forwarder);
  const checkProxy = proxyCheck(client, async (url, proxyUrl, signal) =>
    client.sendRequest(new Request(url), { proxyUrl, signal }),
  );

  /** Sends one request through the exit of this user name, and reads its body unless it is a download. */
  async function sendOnce({ request, given }: Request4, user: string, signal?: AbortSignal): Promise<Reply<Response>> {
    const proxyUrl = forwarder.proxyUrl(user);
    const timeoutMillis = given.timeoutMillis ?? timeoutMs;
    const value = await client.sendRequest(request.clone(), { ...given, proxyUrl, timeoutMillis, signal });
    const headers = Object.fromEntries(value.headers);
    const reply = { url: value.url, status: value.status, headers, setCookies: value.headers.getSetCookie(), value };
    if (isDownload(reply) && !turns.findBlock(reply)) return { ...reply, discard: () => value.body?.cancel() };
    return { ...reply, body: Buffer.from(await value.arrayBuffer()) };
  }

  return {
    checkProxy,
    async getFile(url, ignoreTlsErrors) {
      const got = await this.sendRequest(new Request(url), { ignoreTlsErrors });
      return { url, status: got.status, headers: Object.fromEntries(got.headers), text: await got.text() };
    },
    async sendRequest(request, { signal, ...given } = {}) {
      await checkProxy(new URL(request.url).protocol);
      // The client adds these cookies itself. The loop only has to know of them.
      const cookie = await (given.cookieJar ?? given.session?.cookieJar)?.getCookieString(request.url);
      const headers = { ...(cookie && { cookie }), ...Object.fromEntries(request.headers) };
      const page = { url: request.url, method: request.method, headers, request, given };
      // Only navigations have a signal, unless a handler passes its own.
      const place = signal && newPlace();
      const reply = await turns.load<Response>(page, {
        send: (attempted, user, _exit, deadline) => sendOnce(attempted, user, anySignal(signal, deadline)),
        sendControl: (control, failed, user, deadline) =>
          sendOnce(toRequest4(control, failed), user, anySignal(signal, deadline)),
        // The client itself stores and adds the cookies at each attempt.
        jar: given.session || given.cookieJar ? "Library" : undefined,
        signal,
        place,
        isOfCrawler: true,
        followsRedirects: true,
      });
      // Crawlee drops some files unread, and we would not hear of it. So the forwarder has to go by the bytes that arrive.
      reply.download?.end();
      return reply.body ? toResponse(reply, reply.value.redirected) : reply.value;
    },
  };
}
