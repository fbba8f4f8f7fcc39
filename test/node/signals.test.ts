// Who ends the process after SIGTERM. The workers here are only their functions for a stop, so no server is needed.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { test } from "node:test";

const MODULE = import.meta.resolve("../../src/node/src/signals.ts");

/** Run a server that sends itself SIGTERM after this code. Return its output, and its exit status or signal. */
function terminate(code) {
    const script = `
        import { writeSync } from "node:fs";
        import { setTimeout as sleep } from "node:timers/promises";
        const print = (text) => writeSync(1, text + " ");
        async function startWorker(copy, ms = 0, isSettled = true) {
            const { stopOnSignals } = await import("${MODULE}?" + copy);
            let stopped;
            const forget = stopOnSignals(() => (stopped ??= sleep(ms).then(() => (print(copy), forget(), isSettled))));
        }
        function waiting(signal) {
            if (process.listeners(signal).length > 1) return;
            print("cleanup");
            process.off(signal, waiting).kill(process.pid, signal);
        }
        const application = () => (print("application"), setTimeout(() => process.exit(7), 100));
        setInterval(() => {}, 1000);
        ${code};
        process.kill(process.pid, "SIGTERM");`;
    const options = { encoding: "utf8", timeout: 60_000, killSignal: "SIGKILL" };
    const { stdout, status, signal } = spawnSync(process.execPath, ["--input-type=module", "-e", script], options);
    return `${stdout}${signal ?? status}`;
}

test("the process exits after the workers of all copies, with the worst status", () =>
    assert.equal(terminate(`await startWorker("a", 0, false); await startWorker("b", 50)`), "a b 1"));

test("a listener that waits for the others gets its turn after the workers, also if it is bound", () => {
    const listen = `process.on("SIGTERM", (waiting = waiting.bind()))`;
    assert.equal(terminate(`${listen}; await startWorker("a"); await startWorker("b", 50)`), "a b cleanup SIGTERM");
});

test("the process exits if two listeners wait for each other", () =>
    assert.equal(terminate(`process.on("SIGTERM", waiting).on("SIGTERM", waiting); await startWorker("a")`), "a 0"));

test("the process exits if such a listener has left", () => {
    const listener = "(signal) => process.listenerCount(signal) > 0 || process.exit(7)";
    assert.equal(terminate(`process.once("SIGTERM", ${listener}); await startWorker("a")`), "a 0");
});

test("a listener that is prepended after the worker's start counts too", () => {
    const started = `await startWorker("a"); process`;
    assert.equal(terminate(`${started}.prependListener("SIGTERM", waiting)`), "a cleanup SIGTERM");
    assert.equal(terminate(`${started}.prependOnceListener("SIGTERM", application)`), "application a 7");
});

test("a listener that hides and waits for the others, as that of tsx does, changes nothing", () => {
    const hide = `const { listenerCount, listeners } = process;
        const hidden = (signal) => process.listenerCount(signal) > 0 || process.exit(143);
        process.on("SIGTERM", hidden);
        process.listenerCount = (event) => listenerCount.call(process, event) - Number(event === "SIGTERM");
        process.listeners = (event) => listeners.call(process, event).filter((each) => each !== hidden)`;
    const run = (listen) => terminate(`${hide}; ${listen}; await startWorker("a")`);
    assert.equal(run(""), "a 0");
    assert.equal(run(`process.on("SIGTERM", application)`), "application a 7");
    assert.equal(run(`process.once("SIGTERM", application)`), "application a 7");
});

test("the application's listener is called once, and decides when to exit", () => {
    const code = `process.on("SIGTERM", waiting).on("SIGTERM", application); await startWorker("a")`;
    assert.equal(terminate(code), "application a 7");
});

test("so does a listener from once, even if it counts the listeners of another event", () => {
    const listener = `() => setTimeout(() => process.exit(7), 100 + process.listenerCount("exit"))`;
    assert.equal(terminate(`process.once("SIGTERM", ${listener}); await startWorker("a")`), "a 7");
});
