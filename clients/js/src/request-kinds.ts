// Tells apart the kinds of requests that the loop in turns.ts treats differently.

/** The methods that change nothing at the site. */
export const SAFE_METHODS = ["GET", "HEAD"];
/** The methods whose requests may be sent twice. */
export const IDEMPOTENT_METHODS = [...SAFE_METHODS, "OPTIONS", "PUT", "DELETE"];

export function isRobotsTxt({ url }: { url: string }): boolean {
  return new URL(url).pathname === "/robots.txt";
}
