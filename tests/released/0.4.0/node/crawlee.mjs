// Logs in with a cookie, and meets a ban, a rate limit and a block with CheerioCrawler.
import assert from "node:assert/strict";
import { CheerioCrawler } from "@crawlee/cheerio";
import { leaseCrawler } from "crawl-leases/crawlee";

const { env } = process;
const results = {};
const handlers = {
  async requestHandler({ request, $, addRequests }) {
    results[request.label] = $.text().slice(0, 5);
    if (request.label === "login") await addRequests([{ url: `${env.LOGIN_SITE}mail/1`, label: "mail" }]);
    if (request.label === "banning") await addRequests([{ url: `${env.BANNING_SITE}forbidden`, label: "forbidden" }]);
  },
  failedRequestHandler: ({ request }) => void (results[request.label] = "failed"),
};

const account = leaseCrawler(CheerioCrawler, { session: "released-crawlee" }, {
  ...handlers,
  sessionPoolOptions: { maxPoolSize: 1 },
});
await account.run([{ url: `${env.LOGIN_SITE}login`, method: "POST", payload: "user=me", label: "login" }]);

await leaseCrawler(CheerioCrawler, {}, handlers).run([
  { url: env.BANNING_SITE, label: "banning" },
  { url: env.BUSY_SITE, label: "busy" },
  { url: env.BLOCKED_SITE, label: "blocked" },
]);
assert.deepEqual(results, { login: "Hello", mail: "Hello", banning: "Hello", busy: "Hello", forbidden: "failed", blocked: "failed" });
