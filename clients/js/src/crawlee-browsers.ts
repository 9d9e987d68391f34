// Connects the browsers of a Crawlee crawler to the forwarder, and makes the navigations of their pages take turns.
//
// Each browser context gets a relay (relay.ts). By default, the pages of a browser share one context with its cookies
// and its storage. We cannot see whether they have logged in, so the whole crawler then keeps one exit. With
// `useIncognitoPages`, each page has its own context, and may have its own exit.
import type { EventEmitter } from "node:events";
import { type BrowserPage, type Navigation, takeTurns } from "./browser.js";
import { BrowserCache } from "./browser-cache.js";
import type { Forwarder } from "./forwarder.js";
import { check, type LeaseOptions } from "./options.js";
import type { Place } from "./places.js";
import { openRelay, type Relay } from "./relay.js";
import { Turns } from "./turns.js";

/** The most pages that may wait for a turn while new pages start instead. Each keeps a tab open. */
const MAX_WAITING_TABS = 20;
/** With this entry in its bypass list, Chromium uses its proxy even for local addresses. */
const PROXY_LOOPBACK = "<-loopback>";
/** These keep WebRTC from sending packets past the proxy. Chromium obeys the first, and its headless shell the second. */
const WEBRTC_FLAGS = [
  "--webrtc-ip-handling-policy=disable_non_proxied_udp",
  "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
];
const FIREFOX_PREFERENCES = { "media.peerconnection.enabled": false };
/** The browser pools that a crawler of ours already uses. */
const leasedPools = new WeakSet<BrowserPool>();

// These types have the parts of Crawlee 3 and 4 that this file uses.
interface Plugin {
  useIncognitoPages?: boolean;
  experimentalContainers?: boolean;
  /** Only the library of Playwright has a name. */
  library: { name?: unknown };
}
interface LaunchContext {
  browserPlugin: Plugin;
  launchOptions: { args?: string[]; browser?: string; firefoxUserPrefs?: object; extraPrefsFirefox?: object };
  proxyUrl?: string;
}
type Controller = EventEmitter & { launchContext: LaunchContext };
export interface BrowserPool {
  browserPlugins: Plugin[];
  preLaunchHooks: ((id: string, launchContext: LaunchContext) => unknown)[];
  postLaunchHooks: ((id: string, controller: Controller) => unknown)[];
  prePageCreateHooks: ((id: string, controller: Controller, options?: object) => unknown)[];
  postPageCreateHooks: ((page: BrowserPage & EventEmitter, controller: Controller) => unknown)[];
  getPageId(page: BrowserPage): string;
}

export function leaseBrowsers(
  pool: BrowserPool,
  options: LeaseOptions,
  forwarder: Forwarder,
  newPlace: () => Place | undefined,
): void {
  checkPool(pool);
  leasedPools.add(pool);
  const sharesContext = pool.browserPlugins.some((plugin) => !plugin.useIncognitoPages);
  check(!(sharesContext && options.rotate), "the pages of a browser share one exit. To rotate, set useIncognitoPages");
  if (sharesContext) forwarder.keepExit();
  const turns = new Turns<Navigation>(options, forwarder, MAX_WAITING_TABS);
  turns.loginMoves.hasBrowserLogin = forwarder.hasNamedSession;
  const cache = new BrowserCache();
  const relaysOfBrowsers = new WeakMap<LaunchContext, Relay>();
  const relaysOfNewPages = new Map<string, Relay>();

  async function beforeLaunch(_id: string, launchContext: LaunchContext): Promise<void> {
    const relay = await openRelay(forwarder);
    relaysOfBrowsers.set(launchContext, relay);
    launchContext.proxyUrl = relay.url;
    preventBypass(launchContext);
  }

  function afterLaunch(_id: string, controller: Controller): void {
    controller.once("browserClosed", () => relaysOfBrowsers.get(controller.launchContext)?.close());
  }

  /** Crawlee passes `contextOptions` only if the page gets a context of its own. */
  async function beforePage(id: string, { launchContext }: Controller, contextOptions?: object): Promise<void> {
    check(relaysOfBrowsers.has(launchContext), "browserPool must not launch a browser before leaseCrawler is called");
    if (!contextOptions) return;
    const relay = await openRelay(forwarder);
    relaysOfNewPages.set(id, relay);
    // `proxy` is for Playwright, and the other two for Puppeteer.
    const proxy = { proxy: { server: relay.url }, proxyServer: relay.url, proxyBypassList: [PROXY_LOOPBACK] };
    Object.assign(contextOptions, proxy);
  }

  function afterPage(page: BrowserPage & EventEmitter, { launchContext }: Controller): void {
    const ownRelay = relaysOfNewPages.get(pool.getPageId(page));
    relaysOfNewPages.delete(pool.getPageId(page));
    if (ownRelay) page.once("close", ownRelay.close);
    leasePage(page, ownRelay ?? (relaysOfBrowsers.get(launchContext) as Relay), turns, cache, newPlace());
  }

  // The lists of hooks are copied, because they may come from options that another crawler uses too.
  pool.preLaunchHooks = [...pool.preLaunchHooks, beforeLaunch];
  pool.postLaunchHooks = [...pool.postLaunchHooks, afterLaunch];
  pool.prePageCreateHooks = [...pool.prePageCreateHooks, beforePage];
  pool.postPageCreateHooks = [...pool.postPageCreateHooks, afterPage];
}

/** Refuses a pool whose pages could bypass our relays. */
function checkPool(pool?: BrowserPool): void {
  check(
    pool?.browserPlugins && pool.preLaunchHooks,
    "we cannot give the browsers of this browserPool a proxy. Use a local BrowserPool of Crawlee 3.18",
  );
  const hasContainers = pool.browserPlugins.some(
    (plugin) => plugin.experimentalContainers && !plugin.useIncognitoPages,
  );
  check(!hasContainers, "experimentalContainers is not supported. Set useIncognitoPages instead");
  check(!leasedPools.has(pool), "another crawler already uses this browserPool. Give each crawler its own");
}

/** Adds the settings without which a browser sends some packets past its proxy. The program's own values win. */
function preventBypass({ browserPlugin: { library }, launchOptions }: LaunchContext): void {
  const isPlaywright = typeof library.name === "function";
  const browser = typeof library.name === "function" ? library.name() : launchOptions.browser;
  if (browser === "firefox") {
    const option = isPlaywright ? "firefoxUserPrefs" : "extraPrefsFirefox";
    launchOptions[option] = { ...FIREFOX_PREFERENCES, ...launchOptions[option] };
  } else if (browser !== "webkit") {
    // If a flag is repeated, the last one counts.
    launchOptions.args = [...WEBRTC_FLAGS, `--proxy-bypass-list=${PROXY_LOOPBACK}`, ...(launchOptions.args ?? [])];
  }
}

/** Makes a page take turns. It keeps a turn that has worked until it closes or navigates, so that its handler can use the exit. */
function leasePage(
  page: BrowserPage & EventEmitter,
  relay: Relay,
  turns: Turns<Navigation>,
  cache: BrowserCache,
  place: Place | undefined,
): void {
  const { forwarder, raisesRefused } = turns;
  const reports: (() => unknown)[] = [];
  /** The user name for a page that has no turn. Without a session, only its last turn leads to the same exit. */
  let user = forwarder.user;
  let isOpen = true;
  const endTurn = () => {
    relay.leave(page);
    return reports.pop()?.();
  };
  takeTurns(page, turns, {
    prepare(route, signal) {
      if (!forwarder.hasSession) user = route.user;
      return relay.enter(page, route, signal);
    },
    afterFailure: () => relay.leave(page),
    defer: (report) => (isOpen ? reports.push(report) : report()),
    cache,
    place,
    isOfCrawler: true,
    retriesChallenges: raisesRefused && !forwarder.hasNamedSession,
  });
  relay.admit(page, user);
  const goto = page.goto;
  page.goto = async (url, options) => {
    await endTurn();
    return goto(url, options).finally(() => isOpen && relay.admit(page, user));
  };
  page.once("close", () => {
    isOpen = false;
    return endTurn();
  });
}
