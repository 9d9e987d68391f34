// Meets a ban with Playwright, logs in with a cookie, and lets the script of a challenge run.
import assert from "node:assert/strict";
import { leaseContext } from "crawl-leases/playwright";
import { chromium } from "playwright";

const { env } = process;
const browser = await chromium.launch(JSON.parse(env.LAUNCH_OPTIONS));

async function withPage(site, use) {
  const context = await leaseContext(browser, { site: new URL(site).hostname }, { baseURL: site });
  await use(await context.newPage(), site);
  await context.close();
}

try {
  await withPage(env.BANNING_HTTPS_SITE, async (page, site) => {
    assert.match(await (await page.goto(site)).text(), /^Hello/);
    assert.equal((await page.goto(`${site}forbidden`)).status(), 403);
  });
  await withPage(env.LOGIN_HTTPS_SITE, async (page, site) => {
    await page.goto(`${site}mail`);
    await page.getByRole("button").click();
    await page.getByText("Hello").waitFor();
    assert.match(await (await page.goto(`${site}mail/1`)).text(), /^Hello/);
  });
  await withPage(env.AWS_HTTPS_SITE, async (page, site) => {
    await page.goto(site);
    await page.getByText("Hello").waitFor();
    assert.match(await (await page.goto(`${site}second`)).text(), /^Hello/);
  });
} finally {
  await browser.close();
}
