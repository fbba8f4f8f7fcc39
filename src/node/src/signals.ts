/** Stop the workers of this process on SIGTERM and SIGINT. */
type Stop = (grace?: number) => Promise<boolean>;

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
const ECHO = 1000; // milliseconds
const stops = new Set<Stop>();
let signalledAt: number | undefined;

/**
 * A further Ctrl-C ends the grace. One signal to a process group can arrive twice, because a launcher such as
 * "npm start" passes on its own copy.
 */
async function onSignal(signal: NodeJS.Signals) {
    // Our listener has replaced Node's exit. An application that listens too decides when to exit.
    const mustExit = process.listenerCount(signal) === 1;
    signalledAt ??= performance.now();
    const grace = signal === "SIGINT" && performance.now() > signalledAt + ECHO ? 0 : undefined;
    const areSettled = await Promise.all([...stops].map((stop) => stop(grace)));
    signalledAt = undefined;
    if (mustExit) process.exit(areSettled.includes(false) ? 1 : undefined);
}

/** Call `stop` on a signal, until the returned function is called. */
export function stopOnSignals(stop: Stop) {
    // Come first, so that the count still includes the application's listeners from `once`.
    if (stops.size === 0) for (const signal of SIGNALS) process.prependListener(signal, onSignal);
    stops.add(stop);
    return () => {
        stops.delete(stop);
        if (stops.size === 0) for (const signal of SIGNALS) process.off(signal, onSignal);
    };
}
