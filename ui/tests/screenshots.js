/**
 * Takes screenshots of pages in light and dark themes, at desktop and phone sizes.
 *
 *     node tests/screenshots.js http://127.0.0.1:20416 /tmp/screenshots /services "/map?last=1h"
 */

import { mkdirSync } from "node:fs";
import { join } from "node:path";

import { launchBrowser } from "./support.js";

const [url, directory, ...pages] = process.argv.slice(2);
if (!pages.length) {
  console.error("usage: node tests/screenshots.js URL DIR PAGE...");
  process.exit(2);
}
mkdirSync(directory, { recursive: true });
const browser = await launchBrowser();
for (const colorScheme of ["light", "dark"]) {
  for (const width of [1400, 390]) {
    const tab = await browser.newPage({ colorScheme, viewport: { width, height: width > 700 ? 900 : 844 } });
    tab.on("console", (message) => message.type() === "error" && console.log(`${message.text()}`));
    tab.on("pageerror", (error) => console.log(`${error}`));
    for (const page of pages) {
      await tab.goto(url + page, { waitUntil: "networkidle" });
      // On a busy host, the network is also idle before the page sends its queries.
      await tab.getByRole("heading").first().waitFor();
      await tab.getByText("Loading …").first().waitFor({ state: "hidden" });
      const name = page.split("?")[0].replaceAll("/", "-").slice(1) || "first";
      const path = join(directory, `${name}-${colorScheme}-${width}.png`);
      await tab.screenshot({ path });
      console.log(path);
    }
    await tab.close();
  }
}
await browser.close();
