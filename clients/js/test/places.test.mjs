// Tests the limit on the pages that load at a time, each of which needs a "place".
//
// While a host is down, the forwarder tells all its pages to wait, and then picks one as the "probe" that tests the
// host. That page must get a place, even if the waiting pages have used them all up.

import assert from "node:assert/strict";
import { test } from "node:test";
import { crawleePlaces } from "../dist/crawlee-places.js";
import { hostPlaces } from "../dist/places.js";
import { Turns } from "../dist/turns.js";

for (const library of ["fetch", "crawlee"]) {
  test(`the probe of a host gets a place although too many pages wait in ${library}`, async () => {
    const concurrency = 2;
    const maxWaitingPages = 3;
    const pages = 20;
    const turns = new Turns({ forwarder: "http://127.0.0.1:1" }, maxWaitingPages);
    // These count the pages that have asked for a turn, the answers "Wait", and the running and finished pages.
    let begun = 0;
    let polls = 0;
    let running = 0;
    let ended = 0;
    let isHostDown = true;
    // This fake forwarder makes all pages wait. After 100 such answers, it picks the first page as the probe, whose
    // next turn has the ID "ready". A call without an ID begins a page, and one without a target is its last report.
    turns.forwarder.turn = async ({ id, target }) => {
      if (id === undefined) {
        id = `page ${begun}`;
        begun++;
      }
      if (!target) return { action: "Stop" };
      if (id === "ready" || !isHostDown) return { action: "Fetch", id, exit: "a" };
      polls++;
      assert(begun <= maxWaitingPages + concurrency, "new pages keep starting");
      assert(polls < 5000, "the pages wait for ever");
      const isProbe = id === "page 0" && polls > 100;
      return isProbe ? { action: "Wait", id: "ready", seconds: 0 } : { action: "Wait", id, seconds: 0.001 };
    };
    async function send({ url }) {
      running++;
      assert(running <= concurrency);
      await new Promise((resolve) => setTimeout(resolve, 2));
      running--;
      isHostDown = false;
      return { url, status: 200, headers: {} };
    }
    const request = { url: "https://shop.example/", method: "GET" };
    const load = (place) => turns.load(request, { send, place }).then(() => ended++);
    if (library === "fetch") {
      const places = Array.from({ length: pages }, hostPlaces(concurrency));
      await Promise.all(places.map((place) => load(place).finally(place.leave)));
    } else {
      const limits = { minConcurrency: 1, maxConcurrency: concurrency, desiredConcurrency: concurrency };
      const pool = { currentConcurrency: 0, ...limits };
      const newPlace = crawleePlaces({ autoscaledPool: pool });
      // Like Crawlee, this starts a task whenever the pool's limit allows one.
      let tasks = 0;
      while (ended < pages) {
        if (tasks < pages && pool.currentConcurrency < pool.desiredConcurrency) {
          tasks++;
          pool.currentConcurrency++;
          load(newPlace()).then(() => pool.currentConcurrency--);
        }
        await new Promise(setImmediate);
      }
    }
    assert.equal(ended, pages);
  });
}
