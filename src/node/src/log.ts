/** The worker's log, with limits for lines that repeat. */
import { inspect } from "node:util";

/** The part of console, pino or winston that the worker uses. */
export type Logger = Record<"info" | "warn" | "error", (message: string) => unknown>;

const LINES_PER_MINUTE = 5;
const MAX_TEXT = 8000;
const MAX_CAUSES = 20;

export const ignore = () => undefined;

/** Remove the middle of a long text, because an error can quote a whole payload. */
export const clip = (text: string) =>
    text.length > MAX_TEXT ? `${text.slice(0, MAX_TEXT / 2)} [...] ${text.slice(-MAX_TEXT / 2)}` : text;

/** Return undefined if a read throws. A handler can throw any value, such as a proxy or an object with getters. */
export function tryRead<T>(read: () => T): T | undefined {
    try {
        return read();
    } catch {
        return undefined;
    }
}

/** Test runners such as Jest have several classes Error, so instanceof does not suffice. */
const isError = (value: unknown): value is Error => Error.isError(value) || !!tryRead(() => value instanceof Error);

/** Return a thrown value and its causes. Their number is limited, because a getter can invent causes for ever. */
export function withCauses(error: unknown, found = new Set<unknown>()): Set<unknown> {
    if (found.has(error) || found.size > MAX_CAUSES) return found;
    found.add(error);
    if (!isError(error)) return found;
    const members = tryRead(() => (error instanceof AggregateError ? [...error.errors.slice(0, MAX_CAUSES)] : []));
    for (const cause of [tryRead(() => error.cause), ...(members ?? [])]) if (cause) withCauses(cause, found);
    return found;
}

function textOf(value: unknown, part: "message" | "stack") {
    const shown = isError(value)
        ? tryRead(() => value[part]) || tryRead(() => value.message) || tryRead(() => value.name) || "Error"
        : value;
    const text = typeof shown === "string" && shown ? shown : tryRead(() => inspect(shown));
    return clip(text ?? "a value that cannot become a string");
}

/** Describe a thrown value and its causes, and never throw. Omit an error's other properties, which may be secret. */
export const describe = (error: unknown, part: "message" | "stack") =>
    clip(Array.from(withCauses(error), (each) => textOf(each, part)).join(part === "stack" ? "\ncaused by " : ": "));

export class Log {
    readonly #logger: Logger;
    readonly #subjects = new Map<string, { since: number; count: number }>();

    constructor(logger: Logger) {
        this.#logger = logger;
    }

    /** Log a few lines per minute and subject. A subject names no task, so their number is bounded. */
    add(level: keyof Logger, subject: string, detail: string) {
        let recent = this.#subjects.get(subject);
        if (!recent || performance.now() - recent.since > 60_000) {
            const omitted = (recent?.count ?? 0) - LINES_PER_MINUTE;
            if (omitted > 0) detail += ` (${omitted} similar lines were omitted)`;
            this.#subjects.set(subject, (recent = { since: performance.now(), count: 0 }));
        }
        if (++recent.count > LINES_PER_MINUTE) return;
        // A failing logger must not stop the worker.
        Promise.try(() => this.#logger[level](`ruststream: ${subject}: ${detail}`)).catch(ignore);
    }
}
