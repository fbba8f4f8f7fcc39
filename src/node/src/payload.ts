/** Parse the payload and the headers of a task, and refuse a large number that JavaScript would change. */
import { DeadLetter } from "./task.ts";

const LIMIT = 2n ** 53n;
// A reviver is slow, so look for enough digits first. jsonb prints no exponents.
const MAY_BE_LARGE = /(?:^|[ [-])\d{16}/;

/** Return true if the magnitude of a number's text is above 2^53, and differs from what String(value) shows. */
function isChanged(value: number, source: string) {
    if (Math.abs(value) < LIMIT) return false;
    if (!Number.isFinite(value)) return true;
    const [whole = "", fraction = ""] = source.replace("-", "").split(".");
    if (BigInt(whole) < LIMIT) return false;
    const [digits = "", exponent] = Math.abs(value).toExponential().replace(".", "").split("e");
    return /[1-9]/.test(fraction) || whole !== digits.padEnd(Number(exponent) + 1, "0");
}

/** Parse the text of a jsonb column. Throw DeadLetter for such a number, because a retry would not help. */
export function parseColumn(column: "payload" | "headers", text: string | null): unknown {
    if (text === null) return null;
    if (!MAY_BE_LARGE.test(text)) return JSON.parse(text);
    return JSON.parse(text, (key, value: unknown, { source = "" }: { source?: string } = {}) => {
        if (typeof value !== "number" || !isChanged(value, source)) return value;
        throw new DeadLetter(
            `JavaScript would change the number ${source}${key && ` at "${key}"`} in the ${column} to ${value}. ` +
                "Store it as a string, as with id::text in SQL, and then redrive the task.",
        );
    });
}
