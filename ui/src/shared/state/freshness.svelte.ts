/** Whether recent data is missing. Set by the banner, and read by the live indicator. */

export const freshness = $state({ isStale: false });

export const isStorageLag = (note: string) => note.startsWith("storage is ");

/** Leaves out the note that storage is behind, which every panel would repeat below the banner. */
export const besideBanner = (notes: string[]) =>
  notes.filter((note) => !(freshness.isStale && isStorageLag(note)));
