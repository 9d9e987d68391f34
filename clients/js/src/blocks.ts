// Recognises the block pages of known defences, as docs/sites/block-pages.md describes.
//
// A `Sign` from the generated table lists what a response must have to be a certain block page.
import { type Block, MAX_BODY_BYTES, SIGNS, type Sign } from "./block-table.js";
import type { SiteResponse } from "./options.js";

/** This header names the block in a response that the program gets. */
export const BLOCK_HEADER = "px-block";

/** The part of a response that arrives before its body. */
export type Head = Pick<SiteResponse, "status" | "headers">;

/** Whether this block is one that a browser can pass. */
export function isChallenge(block: Block | undefined): boolean {
  return block?.helps === "browser";
}

/** Whether a response is an error or may be HTML. The bodies of other responses are not searched. */
function mayBeBlockPage({ status, headers }: Head): boolean {
  return status >= 400 || /^text\/html/i.test(`${headers["content-type"] ?? "text/html"}`);
}

/** Whether the body of this response could show a block. */
export function needsBody(head: Head): boolean {
  const readsBody = ({ statuses, attribute, texts }: Sign) =>
    statuses.includes(head.status) && (attribute || texts.length);
  const isTooLarge = Number(head.headers["content-length"]) > MAX_BODY_BYTES;
  return !isTooLarge && mayBeBlockPage(head) && SIGNS.some(readsBody);
}

/** Returns the bytes of a body that is small enough for a block page. */
export function smallBody(body: Buffer | string | undefined): Buffer | undefined {
  if (body === undefined || Buffer.byteLength(body) > MAX_BODY_BYTES) return undefined;
  return Buffer.isBuffer(body) ? body : Buffer.from(body);
}

/**
 * Returns the block that this response is, if any. `body` is whole and decompressed. Without it, only the status and
 * the headers can match.
 */
export function findBlock(response: Head & { body?: Buffer | string }): Block | undefined {
  const { status, headers, body } = response;
  const bytes = mayBeBlockPage(response) ? smallBody(body) : undefined;
  const html = bytes?.toString("latin1") ?? "";
  const matches = ({ statuses, header, value, tag, attribute, unless, texts }: Sign) => {
    if (!statuses.includes(status)) return false;
    if (header && !headers[header]?.toString().toLowerCase().includes(value)) return false;
    if (!texts.every((text) => html.includes(text))) return false;
    return !attribute || (html.includes(attribute) && hasTag(html, tag, attribute, unless));
  };
  return SIGNS.find(matches)?.block;
}

/**
 * Whether the page has this opening tag with this attribute, and without any text of `unless`. An article that quotes
 * the tag does not match, because it has to write `<` as `&lt;`.
 */
function hasTag(html: string, tag: string, attribute: string, unless: string[]): boolean {
  const pieces = html.split("<").slice(1);
  const tags = pieces.filter((piece) => piece.startsWith(`${tag} `)).map((piece) => piece.split(">")[0] ?? "");
  return tags.some((found) => found.includes(attribute) && !unless.some((text) => found.includes(text)));
}
