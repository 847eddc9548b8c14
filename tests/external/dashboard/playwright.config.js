// Browser tests of the dashboard, with the system's Chromium. tests/system/operations/dashboard.rs runs them.

import os from "node:os";
import path from "node:path";
import { defineConfig } from "@playwright/test";
import { WAIT_TIMEOUT_MS } from "./cluster.js";

export default defineConfig({
  workers: 1,
  forbidOnly: true,
  reporter: "list",
  outputDir: path.join(os.tmpdir(), `tepui-playwright-${os.userInfo().uid}`),
  timeout: 5 * WAIT_TIMEOUT_MS,
  expect: { timeout: WAIT_TIMEOUT_MS },
  use: {
    actionTimeout: WAIT_TIMEOUT_MS,
    // A secure cluster has its own CA.
    ignoreHTTPSErrors: true,
    screenshot: "only-on-failure",
    launchOptions: {
      executablePath: process.env.TEPUI_CHROMIUM ?? "/usr/bin/chromium",
      args: ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.*"],
    },
  },
});
