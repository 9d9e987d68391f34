// The states in which the log can find a site, and the "verdict" of each, which is a sentence with advice.
//
// site-log.ts chooses the state. A word in braces is a placeholder, which `verdictOf` fills in.
import type { ExitsSeen } from "./exit-counts.js";

/** The verdict for a crawl that runs at its rate limit, by the kind of that limit. */
export const AT_LIMIT: Record<string, string> = {
  SitePerExit: "The site limits each proxy, so only more proxies make the crawl faster.",
  SiteTotal: "The site limits all proxies together, so more proxies would not help.",
  CeilingPerExit: "Your ceiling limits each proxy, so only more proxies make the crawl faster.",
  Ceiling: "Your ceiling limits all proxies together, so more proxies would not help.",
};
export const FEW_EXPIRED = "The crawl is healthy, but fetch the pages that have reached their deadline again.";
export const FEW_LOST = 'Some pages were given up, the last one after "{answer}", so fetch them again.';
export const ALL_BANNED =
  'The site has refused the latest requests of each proxy in use ("{answer}"), so pages may be missing.';
export const NO_PAGES =
  "No page has arrived. Redirects and robots.txt do not count, nor does a response for which a rule raises an exception.";
export const RATE_OF_OTHERS =
  "This crawl was never refused, so the rate was learned from another crawl of this namespace, or an earlier one. If that fetches other paths, give each crawl a namespace of its own, because all paths of a host share a rate.";

/** The verdict of each state. The worst comes first. */
export const VERDICTS = {
  // If the site has another problem too, that remains its state, and this verdict comes first.
  loginMoved:
    "The login has moved to another address. Pages since then may be those of a logged-out visitor, so check them or log in again.",
  proxiesFail:
    'The proxies are failing, so check your balance and your password at the vendor. The last one to fail was {proxy} ("{answer}").',
  noProxy: "",
  badCertificate:
    'No proxy gets a page from {origin} ("{answer}"), so check the certificate and the authorities that you trust.',
  hostDown: `No proxy gets a page from {origin} ("{answer}"), so check the host's name and whether it is up; more proxies would not help.`,
  blockPages: "The site answers every request with {block}",
  refusesAll:
    "The site refuses every request, so check your headers, cookies and login. If those are right, crawl it more gently or use other proxies.",
  stalled: "No request has ended lately. The site is slow, or requests wait for their turn; see kubectl px why.",
  mostlyBanned: "The site has banned most proxies{advice}",
  manyLost: 'Many pages have failed ("{answer}"), so check their URLs and your login before you retry them.',
  manyErrors: "Many requests have got no response, so check the proxies with kubectl px why.",
  manyRefusals: "The site has refused many requests{advice}",
  loneStatus:
    'Only {proxy} has got the status {status}, for {errors} of its {pages} pages, while other proxies have got {otherPages} without it. If that status is a ban, let a rule return "Banned" for it.',
  mostly4xx: "Most pages have the status {status}, so check your URLs, headers and keys.",
  manyExpired: "Many pages have reached their deadline, so raise it or fetch fewer pages at a time.",
  suspect:
    'Some pages may be block pages or a login form, so read the earlier warning that a proxy "keeps getting" the same answer.',
  atLimit: "{limit}",
  healthy: "The crawl is healthy, so there is nothing to do.",
};
export type State = keyof typeof VERDICTS;
export const STATES = Object.keys(VERDICTS);

/** These verdicts replace the usual ones if a single exit has shown the problem. */
const THROUGH_ONE_EXIT: Partial<typeof VERDICTS> = {
  proxiesFail: 'The proxy {proxy} is failing ("{answer}"), so check it with kubectl px why.',
  badCertificate:
    'Requests through {proxy} get no page ("{answer}"), so check the certificate and the authorities that you trust.',
  hostDown: 'Requests through {proxy} get no page ("{answer}"). The cause may be that proxy or the site.',
  blockPages: "The site answers every request through {proxy} with {block}",
  refusesAll: "The site refuses every request through {proxy}. The cause may be that proxy or the requests themselves.",
  manyLost:
    'Many pages have failed ("{answer}"), all of them through {proxy}. The cause may be that proxy or their URLs.',
  mostly4xx:
    "Most pages have the status {status}, and all of those came through {proxy}. The cause may be that proxy or the requests themselves.",
};
const NO_OTHER_EXIT = "No other proxy has been tried for these pages.";

/** Fills in the verdict of a state. `isOfOneExit` says that only one of the exits in `tried` has shown the problem. */
export function verdictOf(state: State, facts: object, isOfOneExit: boolean, tried: ExitsSeen): string {
  const fill = (template: string) => template.replace(/\{(\w+)\}/g, (_, name) => `${Reflect.get(facts, name)}`);
  const oneExitTemplate = THROUGH_ONE_EXIT[state];
  if (!isOfOneExit || !oneExitTemplate) return fill(VERDICTS[state]);
  return tried.isOne ? `${fill(oneExitTemplate)} ${NO_OTHER_EXIT}` : fill(oneExitTemplate);
}

export function isProblem(state: State): boolean {
  return state !== "atLimit" && state !== "healthy";
}
