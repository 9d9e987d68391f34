import { check } from "./options.js";
import type { Reply } from "./turns.js";

export const MAX_REDIRECTS = 20;
const REDIRECTS = [301, 302, 303, 307, 308];

export interface HttpRequest {
  url: string;
  method: string;
  headers: Record<string, string>;
  body?: Buffer | string;
}

/** Returns the request that follows a redirect, by the rules of the Fetch standard. Each needs a turn of its own. */
export function redirected<R extends HttpRequest>(chain: R[], reply: Reply<unknown>): R | undefined {
  const request = chain.at(-1) as R;
  const {
    status,
    headers: { location },
  } = reply;
  if (!REDIRECTS.includes(status) || !location) return undefined;
  check(chain.length <= MAX_REDIRECTS, `the page has more than ${MAX_REDIRECTS} redirects`);
  const url = new URL(Buffer.from(`${location}`, "latin1").toString(), request.url);
  const becomesGet = status === 303 ? request.method !== "HEAD" : status < 303 && request.method === "POST";
  const leavesOrigin = url.origin !== new URL(request.url).origin;
  const isDropped = (name: string) =>
    (becomesGet && /^content-/i.test(name)) || (leavesOrigin && /^(authorization|cookie|host)$/i.test(name));
  const headers = Object.fromEntries(Object.entries(request.headers).filter(([name]) => !isDropped(name)));
  return { ...request, url: url.href, headers, ...(becomesGet && { method: "GET", body: undefined }) };
}
