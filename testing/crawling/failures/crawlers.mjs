// The Node.js crawler of the benchmark `failures`. crawl.py starts it: node crawlers.mjs JOB_FILE
// It fetches the job's URLs through the forwarder, and prints a line of JSON for each page, as crawlers.py does.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { leaseFetch } from "crawl-leases/fetch";

const { urls, forwarder, options } = JSON.parse(readFileSync(process.argv[2], "utf8"));
const fetch = leaseFetch({ ...options, forwarder, tls: { rejectUnauthorized: false } });

async function load(url) {
  try {
    const response = await fetch(url);
    return { url, status: response.status, text: await response.text() };
  } catch (error) {
    return { url, error: `${error} (${error.cause})` };
  }
}

// The empty line says that the crawler is ready. It begins when it reads a line.
console.log();
await once(process.stdin, "data");
process.stdin.destroy();
await Promise.all(urls.map(async (url) => console.log(JSON.stringify(await load(url)))));
