// Formats sizes, shares and upstream failures for display.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/**
 * The API's `LastError`.
 * @typedef {{class: string, status: number, count: number, at: string | null}} Failure
 */

/**
 * @param {number} size
 * @returns {string} Such as `1.5 GiB`.
 */
export function bytes(size) {
  const unit = Math.min(UNITS.length - 1, Math.floor(Math.log2(Math.max(size, 1)) / 10));
  const scaled = size / 1024 ** unit;
  return `${Number(scaled.toFixed(scaled < 100 ? 1 : 0))} ${UNITS[unit]}`;
}

/**
 * Rounds down, so that only a full share reads 100%.
 * @param {number} share
 * @returns {string} Such as `97.5%`.
 */
export function percent(share) {
  return `${Math.floor(share * 1000) / 10}%`;
}

/**
 * @param {Failure} failure
 * @returns {string} Such as `status 502` or `timeout`.
 */
export function describeFailure(failure) {
  const kind = failure.class.toLowerCase().replaceAll("_", " ");
  return failure.status ? `${kind} ${failure.status}` : kind;
}
