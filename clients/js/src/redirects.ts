// The rules for following a redirect. We follow them ourselves, because the forwarder has to permit each request.
import type { Reply } from "./attempt.js";

export const MAX_REDIRECTS = 20;
const REDIRECTS = [301, 302, 303, 307, 308];

export interface HttpRequest {
  url: string;
  method: string;
  headers: Record<string, string>;
  body?: Buffer | string;
}

/** Returns the URL to which a response redirects, if it does. */
export function locationOf({ url, status, headers: { location } }: Reply<unknown>): URL | undefined {
  if (!REDIRECTS.includes(status) || !location) return undefined;
  return new URL(Buffer.from(`${location}`, "latin1").toString(), url);
}

/** Returns the request that follows a redirect. The default rules are those of the Fetch standard. */
export function redirected<R extends HttpRequest>(
  request: R,
  status: number,
  url: URL,
  { rewritesMethod = request.method === "POST", keepsCredentials = url.origin === new URL(request.url).origin } = {},
): R {
  // A 303 turns every method but HEAD into a GET. A 301 or a 302 does so only with `rewritesMethod`.
  const becomesGet = status === 303 ? request.method !== "HEAD" : status < 303 && rewritesMethod;
  const isDropped = (name: string) => {
    const describesBody = /^content-/i.test(name);
    const belongsToOrigin = /^(authorization|cookie|host)$/i.test(name);
    if (describesBody) return becomesGet;
    return belongsToOrigin && !keepsCredentials;
  };
  const headers = Object.fromEntries(Object.entries(request.headers).filter(([name]) => !isDropped(name)));
  return { ...request, url: url.href, headers, ...(becomesGet && { method: "GET", body: undefined }) };
}
