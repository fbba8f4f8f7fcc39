/** Stop the workers of this process on SIGTERM and SIGINT. */
type Stop = (grace?: number) => Promise<boolean>;

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const ECHO = 1000; // milliseconds
const stops = new Set<Stop>();
let signalledAt: number | undefined;
let isExiting = false;

/**
 * Return true for a listener that counts the listeners, as signal-exit does, in order to exit only as the last one.
 * Node has no interface for that, so look for the call in the source. Minifiers keep the names of Node's methods.
 */
const waitsForOthers = (listener: unknown) => /\b(listenerCount|listeners|rawListeners)\(/.test(String(listener));

/**
 * A further Ctrl-C ends the grace. One signal to a process group can arrive twice, because a launcher such as
 * "npm start" passes on its own copy.
 */
async function onSignal(signal: NodeJS.Signals) {
    // Our listener has replaced Node's exit. An application that listens too decides when to exit.
    const others = process.listeners(signal).filter((listener) => listener !== onSignal);
    const mustExit = !isExiting && others.every(waitsForOthers);
    isExiting ||= mustExit;
    signalledAt ??= performance.now();
    const grace = signal === "SIGINT" && performance.now() > signalledAt + ECHO ? 0 : undefined;
    const areSettled: boolean[] = [];
    // Another worker may finish its start meanwhile.
    while (stops.size > 0) areSettled.push(...(await Promise.all([...stops].map((stop) => stop(grace)))));
    signalledAt = undefined;
    if (!mustExit) return;
    isExiting = false;
    // Our listener is gone now. Repeat the signal for those that have waited for it, because they may clean up.
    const haveWaited = others.some((listener) => process.listeners(signal).includes(listener));
    if (haveWaited) process.emit(signal, signal);
    else process.exit(areSettled.includes(false) ? 1 : undefined);
}

function register(stop: Stop) {
    // Come first, so that we still see the application's listeners from `once`.
    if (stops.size === 0) for (const signal of SIGNALS) process.prependListener(signal, onSignal);
    stops.add(stop);
    return () => {
        stops.delete(stop);
        if (stops.size === 0) for (const signal of SIGNALS) process.off(signal, onSignal);
    };
}

// All copies of the package use the first copy's listener, so that the process exits only after the workers of all.
// Later versions share this key, so keep the signature.
const SHARED = Symbol.for("pg-ruststream.stopOnSignals");

/** Call `stop` on a signal, until the returned function is called. `stop` must call that before it is fulfilled. */
export const stopOnSignals = ((process as { [SHARED]?: typeof register })[SHARED] ??= register);
