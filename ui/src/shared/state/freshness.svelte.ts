/** Whether recent data is missing. Set by the banner, and read by the live indicator. */

export const freshness = $state({ isStale: false });
