// Reads the header `Retry-After`, as testing/response-cases.json says.
import type { SiteResponse } from "./options.js";

/** A longer wait is cut to this number of seconds, which is one day. */
const MAX_SECONDS = 86_400;
/** Some APIs send a fraction. If the header is repeated, libraries join its values with commas. */
const SECONDS = /^(\d+(?:\.\d+)?) *(?:,|$)/;
/** What all forms of an HTTP date have: a day of the week, and later a time. `Date.parse` accepts almost any text. */
const HTTP_DATE = /^[a-z]{3,9},? .* \d\d:\d\d:\d\d /i;
/** The form of C's `asctime` ends with the year. It names no zone, so `Date.parse` would take it for local time. */
const ASCTIME = /:\d\d \d{4}$/;

/** Returns the time of an HTTP date in milliseconds, or NaN. */
function parseDate(text: string): number {
  if (!HTTP_DATE.test(text)) return Number.NaN;
  return Date.parse(ASCTIME.test(text) ? `${text} GMT` : text);
}

/**
 * Returns the whole seconds that a response asks to wait. A date counts from the response's header `Date`, because the
 * site's clock may differ from ours.
 */
export function parseRetryAfter(headers: SiteResponse["headers"], now = Date.now()): number | undefined {
  const text = `${headers["retry-after"]}`.trim();
  const [, number] = SECONDS.exec(text) ?? [];
  const seconds = number ? Number(number) : (parseDate(text) - (parseDate(`${headers.date}`) || now)) / 1000;
  return Number.isNaN(seconds) ? undefined : Math.ceil(Math.min(Math.max(0, seconds), MAX_SECONDS));
}
