// Plays the cases of the crawl's log that the Python client passes too, on a simulated clock. The field "about" of
// testing/log-cases.json describes their steps. A case expects either all `lines`, or some `words` in the last one.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { CrawlLog, setLog } from "../dist/crawl-log.js";

const { cases } = JSON.parse(readFileSync("../../testing/log-cases.json"));
const healthCases = JSON.parse(
  execFileSync("python3", ["../../testing/crawling/health_cases.py"], { maxBuffer: Infinity }),
);

for (const { name, steps, lines, words } of [...cases, ...healthCases]) {
  test(`the log has the same lines as in Python: ${name}`, () => {
    const log = new CrawlLog();
    const written = [];
    let now = 0;
    performance.now = () => 1000 * now;
    setLog((line, isProblem) => written.push(isProblem ? `! ${line}` : line));
    for (const { call, count = 0, every, earlier = 0, host = "", exits = [], ...step } of steps) {
      const { failure, limit, wait, suspect } = step;
      if (call) log[call]();
      for (let n = 0; n < count; n++) {
        const numberedHost = host.replace("{n}", n);
        const started = now - earlier;
        const exit = exits[n % exits.length];
        const origin = step.origin ?? `https://${numberedHost}`;
        now += every;
        if (suspect) log.suspect(host, started);
        if (wait !== undefined) log.wait(host, wait);
        else if (step.failedTest) log.noteFailedControl(host, exit);
        else if (step.moved) log.tellOfMovedLogin(host);
        else if (step.expired) log.expire(host, started);
        else if (failure) log.fail(numberedHost, started, exit, { ...failure, origin });
        else if (host) {
          log.succeed(numberedHost, started, exit, limit, step.isPage ?? true, step.status);
          log.noteOrigin(numberedHost, origin);
        }
      }
    }
    if (words) assert.ok(written.at(-1).includes(words), name);
    else assert.deepEqual(written, lines, name);
  });
}
