// Recognises the one-time signature of a request.

const SIGNATURE_NAME = /nonce|signature|^dpop$/i;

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
