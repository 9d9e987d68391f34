// Recognises the login and the one-time signature of a request, and builds copies of the request without them.
//
// The loop in turns.ts sends such copies through other exits to compare them, so the site must not see the account.

const LOGIN_HEADER = /^(cookie|authorization)$/i;
const SIGNATURE_NAME = /nonce|signature|^dpop$/i;
/** The headers that describe one body or one page, and so do not fit a request for another page. */
const PAGE_HEADER = /^(content-|if-)|^((repr-)?digest|expect|range|trailer|transfer-encoding|upgrade)$/i;

/** What the requests of all libraries have in common. */
export interface PageRequest {
  url: string;
  method: string;
  /** They are missing for a browser, which chooses its headers itself. */
  headers?: Record<string, string>;
}

/** Whether a request names a nonce or a signature, which a site may accept only once. */
export function isSigned({ url, headers = {} }: PageRequest): boolean {
  const showsSignature = ([name, value]: [string, string]) =>
    SIGNATURE_NAME.test(name.toLowerCase() === "authorization" ? value : name);
  return Object.entries(headers).some(showsSignature) || /[?&][^=&]*nonce=/i.test(url);
}

function withoutHeaders<R extends PageRequest>(request: R, pattern: RegExp): R {
  const kept = Object.entries(request.headers ?? {}).filter(([name]) => !pattern.test(name));
  return { ...request, headers: Object.fromEntries(kept) };
}

export function withoutLogin<R extends PageRequest>(request: R): R {
  const url = Object.assign(new URL(request.url), { username: "", password: "" }).href;
  return { ...withoutHeaders(withoutHeaders(request, LOGIN_HEADER), SIGNATURE_NAME), url };
}

/** Returns `GET /` for the origin of any request, which tests an exit without showing a login or changing anything. */
export function frontPageOf<R extends PageRequest>(request: R): R {
  const url = `${new URL(request.url).origin}/`;
  return { ...withoutHeaders(withoutLogin(request), PAGE_HEADER), url, method: "GET", body: undefined };
}
