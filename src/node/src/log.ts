/** The worker's log, with limits for lines that repeat. */
import { inspect } from "node:util";

/** The part of console, pino or winston that the worker uses. */
export type Logger = Record<"info" | "warn" | "error", (message: string) => unknown>;

const LINES_PER_MINUTE = 5;
const MAX_TEXT = 8000;

export const ignore = () => undefined;

/** Remove the middle of a long text, because an error can quote a whole payload. */
export const clip = (text: string) =>
    text.length > MAX_TEXT ? `${text.slice(0, MAX_TEXT / 2)} [...] ${text.slice(-MAX_TEXT / 2)}` : text;

/** Return an error and its causes. The depth is limited, because causes can form a cycle. */
export function withCauses(error: unknown, depth = 0): Error[] {
    if (!(error instanceof Error)) return [new Error(typeof error === "string" ? error : inspect(error))];
    const causes: unknown[] = [error.cause, ...(error instanceof AggregateError ? error.errors : [])];
    return [error, ...causes.flatMap((cause) => (cause && depth < 5 ? withCauses(cause, depth + 1) : []))];
}

/** Describe an error and its causes. Omit the other properties, which may hold secrets. */
export const describe = (error: unknown, part: "message" | "stack") =>
    clip(
        withCauses(error)
            .map((each) => each[part] || each.name)
            .join(part === "stack" ? "\ncaused by " : ": "),
    );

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
