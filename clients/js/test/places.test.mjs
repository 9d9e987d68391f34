// Tests the limit on the pages that load at a time, each of which needs a "place".
//
// While a host is down, the forwarder tells all its pages to wait, and then picks one as the "probe" that tests the
// host. That page must get a place, even if the waiting pages have used them all up.

import assert from "node:assert/strict";
import { test } from "node:test";
import { crawleePlaces } from "../dist/crawlee-places.js";
import { hostPlaces } from "../dist/places.js";
import { Turns } from "../dist/turns.js";

const CONCURRENCY = 2;
const MAX_WAITING_PAGES = 3;
const PAGES = 20;
/** The number of answers "Wait" after which the probe is picked. By then, all places are in use. */
const POLLS_BEFORE_PROBE = 100;
/** So many answers "Wait" show that the probe gets no place. */
const TOO_MANY_POLLS = 5000;

/** Returns a fake of `Forwarder.turn`, which makes all pages wait while the host is down, except for the probe. */
function fakeTurn(host) {
  let begunPages = 0;
  let polls = 0;
  return async ({ id, target }) => {
    // A call without an ID begins a page, and one without a target is its last report.
    if (id === undefined) {
      id = `page ${begunPages}`;
      begunPages++;
    }
    if (!target) return { action: "Stop" };
    if (id === "ready" || !host.isDown) return { action: "Fetch", id, exit: "a", proxy: "a" };
    polls++;
    assert(begunPages <= MAX_WAITING_PAGES + CONCURRENCY, "new pages keep starting");
    assert(polls < TOO_MANY_POLLS, "the pages wait for ever");
    // The first page becomes the probe, whose next turn has the ID "ready".
    const isProbe = id === "page 0" && polls > POLLS_BEFORE_PROBE;
    return isProbe ? { action: "Wait", id: "ready", seconds: 0 } : { action: "Wait", id, seconds: 0.001 };
  };
}

/** Returns a function that answers requests with a 200. Its first answer shows that the host is back. */
function fakeSend(host) {
  let running = 0;
  return async ({ url }) => {
    running++;
    assert(running <= CONCURRENCY);
    await new Promise((resolve) => setTimeout(resolve, 2));
    running--;
    host.isDown = false;
    return { url, status: 200, headers: {} };
  };
}

/** Starts all pages at once, as a program with `fetch` does. */
async function crawlLikeFetch(load) {
  const places = Array.from({ length: PAGES }, hostPlaces(CONCURRENCY));
  await Promise.all(places.map((place) => load(place).finally(place.leave)));
}

/** Starts a page whenever the limit of the task pool allows one, as Crawlee does. */
async function crawlLikeCrawlee(load, isDone) {
  const limits = { minConcurrency: 1, maxConcurrency: CONCURRENCY, desiredConcurrency: CONCURRENCY };
  const pool = { currentConcurrency: 0, ...limits };
  const newPlace = crawleePlaces({ autoscaledPool: pool });
  let startedPages = 0;
  while (!isDone()) {
    if (startedPages < PAGES && pool.currentConcurrency < pool.desiredConcurrency) {
      startedPages++;
      pool.currentConcurrency++;
      load(newPlace()).then(() => pool.currentConcurrency--);
    }
    await new Promise(setImmediate);
  }
}

for (const library of ["fetch", "crawlee"]) {
  test(`the probe of a host gets a place although too many pages wait in ${library}`, async () => {
    const host = { isDown: true };
    const turns = new Turns({ forwarder: "http://127.0.0.1:1" }, undefined, MAX_WAITING_PAGES);
    turns.forwarder.turn = fakeTurn(host);
    const send = fakeSend(host);
    const request = { url: "https://shop.example/", method: "GET" };
    let endedPages = 0;
    const load = (place) => turns.load(request, { send, place }).then(() => endedPages++);

    if (library === "fetch") await crawlLikeFetch(load);
    else await crawlLikeCrawlee(load, () => endedPages >= PAGES);

    assert.equal(endedPages, PAGES);
  });
}
