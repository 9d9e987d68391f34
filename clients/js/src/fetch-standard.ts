// Does what `fetch` would do by itself, such as following redirects and checking `integrity`. We have to do that
// because we call it once for each attempt and each redirect.
import type { Reply } from "./attempt.js";
import { type HttpRequest, locationOf, MAX_REDIRECTS, redirected } from "./redirects.js";

/** Returns the headers in the program's order and spelling, which a site can see and the class `Headers` hides. */
export function headersOf(request: Request, written: RequestInit["headers"]): Record<string, string> {
  const names = Array.isArray(written) ? written.map(([name]) => `${name}`) : Object.keys(written ?? {});
  const remaining = new Map(request.headers);
  const headers: Record<string, string> = {};
  for (const name of [...names, ...remaining.keys()]) {
    const value = remaining.get(name.toLowerCase());
    if (value !== undefined) headers[name] = value;
    remaining.delete(name.toLowerCase());
  }
  return headers;
}

/** Returns the request that follows a redirect. The errors have the words of undici, because programs compare them. */
export function nextRequest(chain: HttpRequest[], reply: Reply<unknown>, mode: Request["redirect"]) {
  try {
    const url = mode !== "manual" && locationOf(reply);
    if (!url) return undefined;
    if (mode === "error") throw new Error("unexpected redirect");
    if (!/^https?:$/.test(url.protocol)) throw new Error("URL scheme must be a HTTP(S) scheme");
    if (chain.length > MAX_REDIRECTS) throw new Error("redirect count exceeded");
    return redirected(chain.at(-1) as HttpRequest, reply.status, url);
  } catch (cause) {
    throw new TypeError("fetch failed", { cause });
  }
}

/** The `fetch` of Node.js. It is kept here, because the program may replace the global function with ours later. */
const builtInFetch = globalThis.fetch;

/** Handles a URL that needs no network, such as one that begins with `data:`. */
export function fetchLocally({ url, method, headers, integrity }: Request, signal?: AbortSignal): Promise<Response> {
  return builtInFetch(url, { method, headers: [...headers], integrity, signal });
}

/** Throws the error of `fetch` unless the body has one of these hashes. */
export async function checkIntegrity(body: Buffer | string, integrity: string): Promise<void> {
  const url = URL.createObjectURL(new Blob([body]));
  await builtInFetch(url, { integrity }).finally(() => URL.revokeObjectURL(url));
}
