// Reads and obeys robots.txt for a Crawlee crawler, as RFC 9309 describes. Crawlee itself would fetch the file without
// a proxy, and take a refusal for an empty file.
//
// A 403 for the file may be a ban, or a storage bucket that has no such file. So it only delays the pages. After a few
// refusals they are requested as "trials", and if one of them works, the file counts as missing.
import { setTimeout as sleep } from "node:timers/promises";
import { isRefusal } from "./attempt.js";
import { BLOCK_HEADER } from "./blocks.js";
import { warn } from "./crawl-log.js";
import { BadUrlError, LeaseError } from "./forwarder.js";
import type { LeaseOptions, SiteResponse } from "./options.js";

const MAX_SITES = 1000;
/** How long a file is kept. RFC 9309 allows a day. */
const MAX_AGE_MS = 86_400_000;
/** How long a file counts as forbidden. It is fetched again sooner, because the refusal may have been a ban. */
const FORBIDDEN_AGE_MS = 3_600_000;
/** The pause before the file is fetched again doubles with each failure. */
const FIRST_PAUSE_MS = 2000;
const MAX_PAUSE_MS = 30_000;
/** The number of reads that end in a refusal, after which the pages are tried anyway. A site may forbid just the file. */
const REFUSALS_BEFORE_TRIAL = 2;

type Rule = LeaseOptions["rule"];
type File = { isAllowed(url: string, userAgent?: string): boolean };
type Page = { url: string; method: string; retryCount: number };

/** What we know about the robots.txt of one site. */
interface Site {
  url: string;
  expiresAt: number;
  /** The first attempt to read the file, and the repeated one that is under way. All pages share them. */
  firstRead?: Promise<void>;
  nextRead?: Promise<void>;
  file?: File;
  error?: LeaseError;
  /** How many reads have ended with what looks like a ban. */
  refusals: number;
  /** Whether a page of the site has worked, which shows that our exits are not banned. */
  hasWorked: boolean;
  pauseMs: number;
}

/**
 * Wraps the user's rule, so that it is not asked about a real robots.txt. A rule that looks for the marks of a real
 * page would refuse a good robots.txt too.
 */
export function exceptRobotsTxt(rule: Rule): Rule {
  if (typeof rule !== "function") return rule;
  return (response) => {
    const isFile = response.url.endsWith("/robots.txt") && /^\s*user-agent\s*:/im.test(response.text);
    return isFile && response.status === 200 ? "OK" : rule(response);
  };
}

export class RobotsFiles {
  readonly #sites = new Map<string, Site>();
  /** These pages are requested without a file, because only they can show whether their site works. */
  readonly #trials = new WeakMap<Page, Site>();

  constructor(
    readonly get: (url: string) => Promise<SiteResponse>,
    readonly rule: Rule,
    readonly userAgent?: string,
  ) {}

  /**
   * Returns the file for a page. Crawlee asks this when it queues a page, and again before it starts one. It lets the
   * page pass if there is no file.
   */
  async find(url: string): Promise<File | undefined> {
    return (await this.#site(url))?.file;
  }

  /** Throws unless the page may be requested. Crawlee then retries the page, or hands it to `failedRequestHandler`. */
  async beforeRequest(page: Page): Promise<void> {
    const site = await this.#site(page.url);
    if (site) await this.#obey(site, page);
    if (site && !site.file) this.#trials.set(page, site);
  }

  /**
   * Records that a trial has worked. If a ban has just ended, the file can be read now, and the handler must not get a
   * page that it disallows.
   */
  async afterResponse(page: Page, status: number): Promise<void> {
    const site = this.#trials.get(page);
    this.#trials.delete(page);
    if (!site || status >= 400) return;
    site.hasWorked = true;
    // Only a GET is checked, because an error would make Crawlee send the request again.
    if (page.method === "GET") await this.#obey(site, page);
  }

  /** Reads the file again until there is one or the page may be a trial, and throws if it disallows the page. */
  async #obey(site: Site, page: Page): Promise<void> {
    while (!site.file) {
      site.nextRead ??= sleep(site.pauseMs).then(async () => {
        site.pauseMs = Math.min(2 * site.pauseMs, MAX_PAUSE_MS);
        await this.#read(site);
        site.nextRead = undefined;
      });
      await site.nextRead;
      if (site.error) throw site.error;
      if (!site.file && !site.hasWorked && site.refusals >= REFUSALS_BEFORE_TRIAL) return;
    }
    if (site.file.isAllowed(page.url, this.userAgent)) return;
    // The page gets an extra retry, before which Crawlee skips it in its usual way.
    page.retryCount--;
    throw new Error(`${site.url} has now been read, and disallows this page`);
  }

  /** Returns the record of a page's site, after the first attempt to read its file. */
  async #site(page: string): Promise<Site | undefined> {
    if (!/^https?:/i.test(page) || !URL.canParse(page)) return undefined;
    const url = new URL("/robots.txt", page).href;
    let site = this.#sites.get(url);
    if (!site || site.expiresAt < Date.now()) {
      if (this.#sites.size >= MAX_SITES) this.#sites.clear();
      site = { url, expiresAt: Date.now() + MAX_AGE_MS, refusals: 0, hasWorked: false, pauseMs: FIRST_PAUSE_MS };
      site.firstRead = this.#read(site);
      this.#sites.set(url, site);
    }
    await site.firstRead;
    return site;
  }

  /** Makes one attempt to read the file, and stores the result in the record. */
  async #read(site: Site): Promise<void> {
    try {
      const { RobotsTxtFile } = await import("@crawlee/utils");
      // A refusal of the file is final only if the site had already worked when we asked for the file.
      const { hasWorked } = site;
      const response = await this.#getUnlessBanned(site.url);
      site.error = undefined;
      if (!response) {
        site.refusals++;
        if (!hasWorked) return warn(`${site.url} is refused, perhaps because of a ban. It will be fetched again.`);
        warn(`${site.url} is forbidden although the site works, so all pages count as allowed.`);
        site.expiresAt = Date.now() + FORBIDDEN_AGE_MS;
      }
      site.file = RobotsTxtFile.from(site.url, response && response.status < 300 ? response.text : "");
    } catch (error) {
      if (error instanceof BadUrlError) {
        // There is no file at such a URL. If the site's own name is bad, its pages then fail at once.
        site.file = { isAllowed: () => true };
        site.error = undefined;
        return;
      }
      const details = `${site.url} cannot be read, so respectRobotsTxtFile allows no page of this site for now. ${error}`;
      site.error = error instanceof LeaseError ? error : new LeaseError("RobotsTxtUnreachable", details);
      warn(details);
    }
  }

  /** Returns nothing for what looks like a ban, and throws after a rate limit or a server error. */
  async #getUnlessBanned(url: string): Promise<SiteResponse | undefined> {
    const response = await this.get(url).catch((error) => {
      if (!(error instanceof LeaseError && error.reason === "PageRefused")) throw error;
    });
    if (!response || response.status === 403 || response.headers[BLOCK_HEADER]) return undefined;
    if (isRefusal(response.status)) throw new Error(`the site answers ${response.status}`);
    if (response.status < 400) return response;
    const result = this.rule?.(response) || "OK";
    return result === "OK" ? response : undefined;
  }
}
