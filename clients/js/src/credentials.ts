// Recognises the authorization and the one-time signature of a request.

const SIGNATURE_NAME = /nonce|signature|^dpop$/i;

/** What the requests of all libraries have in common. */
export interface PageRequest {
  url: string;
  method: string;
  /** They are missing for a browser, which chooses its headers itself. */
  headers?: Record<string, string>;
}

/** Whether a request has the header `Authorization`, or a user name in its URL, which the library turns into that. */
export function hasAuthorization({ url, headers = {} }: PageRequest): boolean {
  const hasHeader = Object.entries(headers).some(([name, value]) => value && name.toLowerCase() === "authorization");
  return hasHeader || Boolean(new URL(url).username);
}

/** Whether a request names a nonce or a signature, which a site may accept only once. */
export function isSigned({ url, headers = {} }: PageRequest): boolean {
  const showsSignature = ([name, value]: [string, string]) =>
    SIGNATURE_NAME.test(name.toLowerCase() === "authorization" ? value : name);
  return Object.entries(headers).some(showsSignature) || /[?&][^=&]*nonce=/i.test(url);
}
