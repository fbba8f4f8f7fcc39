// Check the options of the public functions, because JavaScript callers have no compiler that would.
import { inspect } from "node:util";

/** The description of an option's valid values, and the test for them. */
export type Rule = readonly [expected: string, isValid: (value: unknown) => boolean];

const MAX_INT = 2 ** 31 - 1;
export const BOOLEAN: Rule = ["true or false", (value) => typeof value === "boolean"];
export const FUNCTION: Rule = ["a function", (value) => typeof value === "function"];
export const TEXT: Rule = ["a string without NUL or lone surrogates", isText];

/** Return true for a string that PostgreSQL stores unchanged. */
export function isText(value: unknown): value is string {
    return typeof value === "string" && value.isWellFormed() && !value.includes("\0");
}

/** Return true for an object literal, but not for an array or an instance of a class such as Map. */
export function isRecord(value: unknown): value is Record<string, unknown> {
    if (typeof value !== "object" || value === null) return false;
    // Do not compare with Object.prototype, because test runners such as Jest have several of them.
    const prototype = Object.getPrototypeOf(value);
    return prototype === null || Object.getPrototypeOf(prototype) === null;
}

export function integer(least: number, most = MAX_INT): Rule {
    return [
        `an integer from ${least} to ${most}`,
        (n) => Number.isInteger(n) && Number(n) >= least && Number(n) <= most,
    ];
}

/** The default limit is that of setTimeout, about 24 days. */
export function milliseconds(least: number, most = MAX_INT): Rule {
    return [
        `a number of milliseconds from ${least} to ${most}`,
        (n) => typeof n === "number" && n >= least && n <= most,
    ];
}

/** Return milliseconds as an interval of SQL.  Infinity and undefined become NULL. */
export function interval(ms = Infinity): string | null {
    return ms === Infinity ? null : `${ms.toFixed(3)} ms`;
}

export function orInfinity([expected, isValid]: Rule): Rule {
    return [`${expected}, or Infinity`, (value) => value === Infinity || isValid(value)];
}

/** Throw a TypeError for an unknown, invalid or missing option.  An option that is undefined counts as omitted. */
export function checkOptions(
    subject: string,
    options: unknown,
    rules: Record<string, Rule>,
    required: string[] = [],
): void {
    if (!isRecord(options)) throw new TypeError(`${subject}: the options must be an object, not ${inspect(options)}`);
    for (const name of new Set([...Object.keys(options), ...required])) {
        const rule = Object.hasOwn(rules, name) ? rules[name] : undefined;
        if (!rule) throw new TypeError(`${subject}: unknown option "${name}". Use ${Object.keys(rules).join(", ")}.`);
        const [expected, isValid] = rule;
        const value = options[name];
        if (value === undefined ? required.includes(name) : !isValid(value)) {
            throw new TypeError(`${subject}: ${name} must be ${expected}, not ${inspect(value, { depth: 0 })}`);
        }
    }
}
