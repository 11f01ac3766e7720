// Numbers, durations and names as text.

const formats = new Map();
const integers = new Intl.NumberFormat("en");

export const count = (value) => integers.format(value);
export const plural = (amount, noun) => `${count(amount)} ${noun}${amount === 1 ? "" : "s"}`;
export const percent = (ratio, decimals = 1) => `${(100 * ratio).toFixed(decimals)} %`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const listed = (names) => (names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`);

/** Format with significant digits. Very large and very small values get an exponent. */
export function number(value, digits = 4, keepsZeros = false) {
  const size = Math.abs(value);
  if (size && (size >= 1e7 || size < 1e-4)) return value.toExponential(digits - 1).replace(/\.?0*e\+?/, "e");
  const shown = Math.max(digits, Math.floor(Math.log10(size || 1)) + 1);
  const [least, key] = [keepsZeros && size ? shown : 1, `${shown} ${keepsZeros && size > 0}`];
  if (!formats.has(key)) formats.set(key, new Intl.NumberFormat("en", { minimumSignificantDigits: least, maximumSignificantDigits: shown }));
  return formats.get(key).format(value || 0);
}

export function duration(seconds) {
  const total = Math.max(0, Math.round(seconds));
  if (total < 120) return `${total} s`;
  if (total < 7200) return `${Math.floor(total / 60)} min`;
  if (total < 172800) return `${Math.floor(total / 3600)} h ${Math.floor((total % 3600) / 60)} min`;
  return `${Math.floor(total / 86400)} days`;
}

/** A duration that may be a fraction of a second. */
export const preciseDuration = (seconds) => (seconds < 120 ? `${number(Number(seconds.toFixed(3)), 3)} s` : duration(seconds));
