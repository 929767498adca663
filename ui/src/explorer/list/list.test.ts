import { expect, test, vi } from "vitest";

import { LOGS } from "../signals";
import { DOWNLOAD_ROWS_MAX, loadDownload } from "./list";

const { post } = vi.hoisted(() => ({ post: vi.fn() }));
vi.mock("../../shared/api/client", () => ({ post }));

test.each([
  [DOWNLOAD_ROWS_MAX - 1, false],
  [DOWNLOAD_ROWS_MAX, false],
  [DOWNLOAD_ROWS_MAX + 1, true],
])("a download of a list with %d rows leaves some out: %s", async (length, hasMore) => {
  // Like the node, which reads no row beyond the longest page.
  post.mockImplementation(async (_: string, { start = "0", limit }: { start?: string; limit: number }) => {
    const next = Number(start) + (limit === DOWNLOAD_ROWS_MAX ? limit - 1 : limit);
    return { rows: [], next: next < length ? `${next}` : null };
  });
  const found = await loadDownload({ signal: LOGS, time: { last: 60 }, filter: "", columns: [] });
  expect(found.hasMore).toBe(hasMore);
});
