// Wrappers for the HTTP clients of Crawlee. The client itself still sends the requests, and makes them look like a browser's.
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { check, type LeaseOptions, type SiteResponse } from "./options.js";
import { proxyCheck } from "./proxy-probe.js";
import { type HttpRequest, MAX_REDIRECTS, redirected } from "./redirects.js";
import { type Reply, Turns } from "./turns.js";

type Request3 = HttpRequest & { signal?: AbortSignal; followRedirect?: unknown; responseType?: string };
type Response3 = { statusCode: number; headers: Reply<unknown>["headers"]; stream: Readable; body: Buffer | string };
type OnRedirect = (response: Response3, next: Request3) => void;
export type Client3 = Record<"stream" | "sendRequest", (request: object) => Promise<Response3>>;

type Options4 = { proxyUrl?: string; signal?: AbortSignal; timeoutMillis?: number; ignoreTlsErrors?: boolean };
export type Client4 = { sendRequest(request: Request, options?: Options4): Promise<Response> };

/** What the wrappers offer besides the methods of their client. */
export interface LeasedClient {
  /** Fails unless the client uses a proxy for one of these protocols. */
  checkProxy(...protocols: string[]): Promise<void>;
  /** Loads a text file that the crawler itself needs. */
  getFile(url: string, ignoreTlsErrors: boolean): Promise<SiteResponse>;
}

/** Crawlee cancels the download of a file that it cannot parse, so such a file is not read before the report. */
function isDownload({ status, headers }: Reply<unknown>): boolean {
  return status < 300 && !/text|xml|json/i.test(`${headers["content-type"] ?? "text"}`);
}

export function wrapClient3(client: Client3, options: LeaseOptions, timeoutMs: number, isBrowser: boolean) {
  const turns = new Turns<Request3>(options);
  const checkOf = (method: keyof Client3) =>
    proxyCheck(client, async (url, proxyUrl, signal) =>
      client[method]({ url, method: "GET", headers: {}, proxyUrl, signal }),
    );
  const [checkStream, checkSend] = [checkOf("stream"), checkOf("sendRequest")];

  async function load({ signal, ...given }: Request3, isStream: boolean, onRedirect?: OnRedirect) {
    check(!(given.body instanceof Readable), "body must be a string or a Buffer, because a stream cannot be retried");
    const send = async (request: Request3, user: string): Promise<Reply<Response3>> => {
      const fixed = { proxyUrl: turns.forwarder.proxyUrl(user), followRedirect: false, throwHttpErrors: false };
      const responseType = request.responseType === "buffer" ? "buffer" : "text";
      const sent = { timeout: { request: timeoutMs }, ...request, ...fixed, responseType, isStream, signal };
      const value = await (isStream ? client.stream(sent) : client.sendRequest(sent));
      const reply = { url: request.url, status: value.statusCode, headers: value.headers, value };
      if (isStream && isDownload(reply)) return { ...reply, discard: () => value.stream.destroy() };
      return { ...reply, body: isStream ? await buffer(value.stream) : value.body };
    };
    const method = given.method?.toUpperCase() ?? "GET";
    let request: Request3 = { ...given, url: `${given.url}`, method, headers: given.headers ?? {} };
    for (const redirectUrls: URL[] = []; ; redirectUrls.push(new URL(request.url))) {
      await (isStream ? checkStream : checkSend)(new URL(request.url).protocol);
      const reply = await turns.load(request, { send, signal });
      const { followRedirect: follows = true } = given;
      const next =
        (typeof follows === "function" ? follows(reply.value) : follows) &&
        redirected(request, reply, redirectUrls.length);
      if (!next) return { ...reply.value, redirectUrls, body: reply.body };
      onRedirect?.(reply.value, next);
      request = next;
    }
  }

  return {
    checkProxy: isBrowser ? checkSend : checkStream,
    async getFile(url: string) {
      // A loop returns its last redirect, which for robots.txt means that there is no file.
      let redirects = 0;
      const followRedirect = () => redirects++ < MAX_REDIRECTS;
      const got = await load({ url, method: "GET", headers: {}, followRedirect }, false);
      return { url, status: got.statusCode, headers: got.headers, text: `${got.body}` };
    },
    async stream(request: Request3, onRedirect?: OnRedirect) {
      const { body, ...response } = await load(request, true, onRedirect);
      return body ? { ...response, stream: Readable.from([body], { objectMode: false }) } : response;
    },
    async sendRequest(request: Request3) {
      const response = await load(request, false);
      const isJson = response.statusCode < 300 || /json/.test(`${response.headers["content-type"]}`);
      if (request.responseType === "json" && response.body && isJson) response.body = JSON.parse(`${response.body}`);
      return response;
    },
  };
}

/** The clients of Crawlee 4 always follow redirects themselves, so these share one turn. */
export function wrapClient4(client: Client4, options: LeaseOptions, timeoutMillis: number): Client4 & LeasedClient {
  type Request4 = { url: string; method: string; request: Request; given: Options4 };
  const turns = new Turns<Request4>(options);
  const checkProxy = proxyCheck(client, async (url, proxyUrl, signal) =>
    client.sendRequest(new Request(url), { proxyUrl, signal }),
  );
  return {
    checkProxy,
    async getFile(url, ignoreTlsErrors) {
      const got = await this.sendRequest(new Request(url), { ignoreTlsErrors });
      return { url, status: got.status, headers: Object.fromEntries(got.headers), text: await got.text() };
    },
    async sendRequest(request, { signal, ...given } = {}) {
      await checkProxy(new URL(request.url).protocol);
      const send = async ({ request, given }: Request4, user: string): Promise<Reply<Response>> => {
        const fixed = { proxyUrl: turns.forwarder.proxyUrl(user), timeoutMillis: given.timeoutMillis ?? timeoutMillis };
        const value = await client.sendRequest(request.clone(), { ...given, ...fixed, signal });
        const reply = { url: value.url, status: value.status, headers: Object.fromEntries(value.headers), value };
        if (isDownload(reply)) return { ...reply, discard: () => value.body?.cancel() };
        return { ...reply, body: Buffer.from(await value.arrayBuffer()) };
      };
      const page = { url: request.url, method: request.method, request, given };
      const { value, body, url } = await turns.load(page, { send, signal, followsRedirects: true });
      return body
        ? Object.defineProperty(new Response(body.length ? body : null, value), "url", { value: url })
        : value;
    },
  };
}
