// Numbers, durations and names as text.

export const MINUTE_S = 60;
export const HOUR_S = 3600;
const DAY_S = 86400;
/** The trailing zeros and the plus sign in "1.500e+7". */
const EXPONENT_PADDING = /\.?0*e\+?/;

const numberFormats = new Map();
const integerFormat = new Intl.NumberFormat("en");

export function count(value) {
  return integerFormat.format(value);
}

export function plural(amount, noun) {
  const suffix = amount === 1 ? "" : "s";
  return `${count(amount)} ${noun}${suffix}`;
}

export function percent(ratio, { decimals = 1 } = {}) {
  const percentage = 100 * ratio;
  return `${percentage.toFixed(decimals)} %`;
}

export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Join names as "a, b and c". */
export function listed(names) {
  if (names.length < 2) return names.join("");
  const allButLast = names.slice(0, -1).join(", ");
  return `${allButLast} and ${names.at(-1)}`;
}

function numberFormat(minimumSignificantDigits, maximumSignificantDigits) {
  const key = `${minimumSignificantDigits} ${maximumSignificantDigits}`;
  if (!numberFormats.has(key)) {
    numberFormats.set(key, new Intl.NumberFormat("en", { minimumSignificantDigits, maximumSignificantDigits }));
  }
  return numberFormats.get(key);
}

/** Format a value with significant digits. Very large and very small values get an exponent. */
export function number(value, { digits = 4, keepsZeros = false } = {}) {
  const magnitude = Math.abs(value);
  if (!magnitude) return "0";
  if (magnitude >= 1e7 || magnitude < 1e-4) return value.toExponential(digits - 1).replace(EXPONENT_PADDING, "e");

  const integerDigits = Math.floor(Math.log10(magnitude)) + 1;
  const maxDigits = Math.max(digits, integerDigits);
  const minDigits = keepsZeros ? maxDigits : 1;
  return numberFormat(minDigits, maxDigits).format(value);
}

export function duration(seconds) {
  const wholeSeconds = Math.max(0, Math.round(seconds));
  if (wholeSeconds < 2 * MINUTE_S) return `${wholeSeconds} s`;

  const minutes = Math.floor(wholeSeconds / MINUTE_S);
  if (wholeSeconds < 2 * HOUR_S) return `${minutes} min`;

  const hours = Math.floor(wholeSeconds / HOUR_S);
  const remainingMinutes = minutes % 60;
  if (wholeSeconds < 2 * DAY_S) return `${hours} h ${remainingMinutes} min`;

  const days = Math.floor(wholeSeconds / DAY_S);
  return `${days} days`;
}

/** Format a duration that may be a fraction of a second. */
export function preciseDuration(seconds) {
  if (seconds < 2 * MINUTE_S) {
    const rounded = Number(seconds.toFixed(3));
    return `${number(rounded, { digits: 3 })} s`;
  }
  return duration(seconds);
}
