// The program of rounds.py for `fetch`. It reads its job from the standard input, and prints all results at its end.
import { json } from "node:stream/consumers";
import { leaseFetch } from "crawl-leases/fetch";

const { rounds, options } = await json(process.stdin);
const fetch = leaseFetch({ ...options, tls: { rejectUnauthorized: false } });
// `fetch` has no jar. Each test has one site, which sets one cookie at most.
let cookie;

async function resultOf([url, body, headers]) {
  try {
    const method = body ? "POST" : "GET";
    const response = await fetch(url, { method, body, headers: { ...headers, ...(cookie && { cookie }) } });
    cookie = response.headers.getSetCookie()[0]?.split(";")[0] ?? cookie;
    return [response.status, await response.text()];
  } catch (error) {
    return [null, `${error.reason ?? error.name}: ${error.message} (${error.cause})`];
  }
}

const results = [];
for (const parallel of rounds) results.push(...(await Promise.all(parallel.map(resultOf))));
console.log(JSON.stringify(results));
