// Meets bans, rate limits and a block, logs in, and answers challenges with fetch.
import assert from "node:assert/strict";
import { LeaseError } from "crawl-leases";
import { leaseFetch } from "crawl-leases/fetch";

const { env } = process;
const tls = { rejectUnauthorized: false };
const rule = ({ text }) => text.includes("captcha") && "Banned";
const fetch = leaseFetch({ tls, rule, concurrency: 2, timeout: 120, forwarder: env.HTTPS_PROXY });

async function assertPage(response) {
  assert.match(await (await response).text(), /^Hello/);
}

function cookieOf(response) {
  return { cookie: response.headers.get("set-cookie").split(";")[0] };
}

for (const site of [env.BANNING_HTTPS_SITE, env.BUSY_HTTPS_SITE, env.QUOTA_SITE]) await assertPage(fetch(site));
await assertPage(fetch(env.BANNING_SITE, { method: "POST", body: "order" }));
await assertPage(fetch(env.CEILING_SITE, { stream: true }));
await assertPage(fetch(env.CEILING_SITE));
assert.equal((await fetch(`${env.CEILING_SITE}forbidden`)).status, 403);
await assert.rejects(fetch(`${env.CEILING_SITE}captcha`), { name: "LeaseError", reason: "PageRefused" });
await assert.rejects(fetch(env.BLOCKED_SITE), { reason: "NoProxyAvailable", causes: ["SiteBlocked"] });
await assert.rejects(leaseFetch({ pool: "missing" })(env.CEILING_SITE), (error) => {
  return error instanceof LeaseError && error.reason === "LeaseRefused";
});

const account = leaseFetch({ tls, session: "released-fetch" });
const login = await account(`${env.LOGIN_HTTPS_SITE}login`, { method: "POST", body: "user=me", redirect: "manual" });
for (let page = 0; page < 20; page++) {
  await assertPage(account(`${env.LOGIN_HTTPS_SITE}mail/${page}`, { headers: cookieOf(login) }));
}

for (const [site, status] of [[env.AWS_HTTPS_SITE, 202], [env.CLOUDFLARE_HTTPS_SITE, 403]]) {
  await assertPage(account(`${site}public`));
  const challenge = await account(site);
  assert.equal(challenge.status, status);
  const [, question] = /data-question="(\d+)"/.exec(await challenge.text());
  const pass = await account(`${site}answer`, { method: "POST", body: `${2 * question}` });
  await assertPage(account(site, { headers: cookieOf(pass) }));
}
