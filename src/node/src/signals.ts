/** Stop the workers of this process on SIGTERM and SIGINT. */
import { EventEmitter } from "node:events";

type Stop = (grace?: number) => Promise<boolean>;

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const ECHO = 1000; // milliseconds
const stops = new Set<Stop>();
let signalledAt: number | undefined;
/** The last signal, its other listeners, and how often these have asked who else listens. */
let last: { signal: NodeJS.Signals; others: unknown[]; questions: number };

/** Return all listeners. tsx hides its own from process.listeners, but it asks too. */
const listenersOf = (signal: NodeJS.Signals) => EventEmitter.prototype.listeners.call(process, signal);

/**
 * Count the questions, until the returned function is called. A listener such as signal-exit's asks in order to exit
 * only as the last one. Node has no other sign that a listener is waiting for ours.
 */
function countQuestions() {
    const { listenerCount, listeners, rawListeners } = process;
    const originals = { listenerCount, listeners, rawListeners };
    for (const [name, original] of Object.entries(originals)) {
        Reflect.set(process, name, (...values: unknown[]) => {
            if (values[0] === last.signal) last.questions++;
            return Reflect.apply(original, process, values);
        });
    }
    // Node asks too, whenever a listener leaves.
    const onRemoval = (event: unknown) => event === last.signal && last.questions--;
    process.on("removeListener", onRemoval);
    return () => Object.assign(process, originals).off("removeListener", onRemoval);
}

/**
 * A further Ctrl-C ends the grace. One signal to a process group can arrive twice, because a launcher such as
 * "npm start" passes on its own copy.
 */
function onSignal(signal: NodeJS.Signals) {
    last = { signal, others: listenersOf(signal).filter((listener) => listener !== onSignal), questions: 0 };
    if (signalledAt === undefined) void stopAndExit();
    else if (signal === "SIGINT" && performance.now() > signalledAt + ECHO) for (const stop of stops) void stop(0);
}

async function stopAndExit() {
    signalledAt = performance.now();
    const stopCounting = countQuestions();
    const areSettled: boolean[] = [];
    // Another worker may finish its start meanwhile.
    while (stops.size > 0) areSettled.push(...(await Promise.all([...stops].map((stop) => stop()))));
    stopCounting();
    signalledAt = undefined;

    // Our listener has replaced Node's exit. A listener that waits for no other is the application's, and decides.
    const { signal, others, questions } = last;
    if (questions < others.length) return;
    // Our listener is gone now. Repeat the signal for those that have waited for it, because they may clean up.
    if (process.listeners(signal).some((listener) => others.includes(listener))) {
        process.emit(signal, signal);
        // If several remain, they are waiting for each other.
        if (process.listenerCount(signal) <= 1) return;
    }
    process.exit(areSettled.includes(false) ? 1 : undefined);
}

/** Return to the front after the application has prepended a listener. Node adds that one only after this event. */
function onNewListener(event: unknown) {
    const signal = SIGNALS.find((each) => each === event);
    if (!signal) return;
    queueMicrotask(() => {
        if (listenersOf(signal).indexOf(onSignal) > 0) process.off(signal, onSignal).prependListener(signal, onSignal);
    });
}

function register(stop: Stop) {
    // Come first, so that we see all questions, and the application's listeners from `once`.
    if (stops.size === 0) {
        for (const signal of SIGNALS) process.prependListener(signal, onSignal);
        process.on("newListener", onNewListener);
    }
    stops.add(stop);
    return () => {
        stops.delete(stop);
        if (stops.size > 0) return;
        for (const signal of SIGNALS) process.off(signal, onSignal);
        process.off("newListener", onNewListener);
    };
}

// All copies of the package use the first copy's listener, so that the process exits only after the workers of all.
// Later versions share this key, so keep the signature.
const SHARED = Symbol.for("pg-ruststream.stopOnSignals");

/** Call `stop` on a signal, until the returned function is called. `stop` must call that before it is fulfilled. */
export const stopOnSignals = ((process as { [SHARED]?: typeof register })[SHARED] ??= register);
