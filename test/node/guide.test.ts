// Follow docs/node/node.md as a new user: pack the package, install it outside the checkout, and run the examples.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";
import pinned from "./libraries/package.json" with { type: "json" };
import { apply, defineJob } from "../../src/node/src/index.ts";
import { asSuperuser, column, newPool, testEditions, until } from "./harness.ts";

const top = join(import.meta.dirname, "../..");
const home = await mkdtemp(join(tmpdir(), "guide"));
const shop = join(home, "shop");
after(() => rm(home, { recursive: true }));

const pages = await Promise.all(["docs/node/node.md", "src/node/README.md"].map((page) => readFile(join(top, page))));
const blocks = (language) =>
    [...pages.join("").matchAll(/^```(\w*)\n(.*?)^```$/gms)].filter((b) => b[1] === language).map((b) => b[2]);
const [install, firstTask, typeCheck, unitTests, grant, monitor, remove, ...untested] = blocks("sh");

// Without NODE_TEST_CONTEXT, the guide's "node --test" does not take itself for a part of this run.
const env = {
    ...process.env,
    NODE_TEST_CONTEXT: undefined,
    npm_config_audit: "false",
    npm_config_prefer_offline: "true",
};

/** Run commands, and return their output.  npm gets the versions that the other tests use. */
async function shell(script, cwd = shop) {
    const pin = (word) => (pinned.dependencies[word] ? `${word}@${pinned.dependencies[word]}` : word);
    const commands = script.replace(/^npm install .*/gm, (line) => line.split(" ").map(pin).join(" "));
    return (await promisify(execFile)("bash", ["-e", "-c", `exec </dev/null\n${commands}`], { cwd, env })).stdout;
}

/** Run a worker until a condition on its output holds.  Then press Ctrl-C, and check that it exits normally. */
async function runWorker(t, command, condition) {
    const child = spawn("bash", ["-c", `exec ${command}`], { cwd: shop, env, stdio: ["ignore", "pipe", "inherit"] });
    t.after(() => child.kill("SIGKILL"));
    const exit = once(child, "exit");
    let output = "";
    child.stdout.on("data", (text) => (output += text));
    await until(() => child.exitCode !== null || condition(output));
    assert.ok(child.kill("SIGINT"), "the worker has exited too early");
    assert.deepEqual(await exit, [0, null]);
}

test("the archive installs into an empty project, with its types", async () => {
    assert.deepEqual(untested, []);
    const checkout = join(home, "ruststream");
    const filter = (path) =>
        !/\/(node_modules|dist|build[^/.]*|python|ruststream\.sql\.js|.*\.(o|so|tgz))$/.test(path.slice(top.length));
    for (const name of ["Makefile", "ruststream.control", "src"]) {
        await cp(join(top, name), join(checkout, name), { recursive: true, filter });
    }
    await shell(install, home);
    await rm(checkout, { recursive: true });

    const files = await readdir(join(shop, "node_modules/pg-ruststream"));
    assert.deepEqual(files.sort(), ["LICENSE", "README.md", "dist", "package.json", "ruststream.sql.js"]);

    for (const code of blocks("ts")) await writeFile(join(shop, /^\/\/ (\S+)\n/.exec(code)[1]), code);
    await cp(join(import.meta.dirname, "guide/types.ts"), join(shop, "types.ts"));
    await cp(join(import.meta.dirname, "guide/examples.ts"), join(shop, "check/examples.ts"));
    await shell("npm install drizzle-orm kysely @opentelemetry/api @opentelemetry/sdk-trace-node");
    await shell(typeCheck);
});

testEditions("the guide", async (t, pool, edition) => {
    env.DATABASE_URL = `postgresql://app@/${pool.options.database}`;

    await t.test("the first task writes its invoice", async (t) => {
        const commands = firstTask.trim().split("\n");
        await shell(commands.slice(0, -1).join("\n"));
        await runWorker(t, commands.at(-1), async () => (await column(pool, "TABLE invoice")).includes(7));
    });

    await t.test("the unit test passes", async () => assert.match(await shell(unitTests), /pass 1\n/));

    await t.test("the other jobs and the middleware work", () => shell("timeout 120 node check/examples.ts"));

    await t.test("the package's README works", (t) =>
        runWorker(t, "node hello.ts", (output) => output.includes("Hello, Ada")),
    );

    await t.test("the grants let another role enqueue, also for a later job", async (t) => {
        const { database } = pool.options;
        await asSuperuser(database, "DO $$ BEGIN CREATE ROLE web LOGIN; EXCEPTION WHEN duplicate_object THEN END $$");
        await shell(grant);
        if (edition === "plain") {
            const page = await readFile(join(top, "docs/editions/plain-sql.md"), "utf8");
            const grants = page.match(/^GRANT [^;]*ruststream_internal[^;]*TO publisher;/gm);
            await pool.query(grants.join("").replaceAll("publisher", "web"));
        }
        const [earlier, later] = ["invoice", "later"].map((name) => defineJob({ name, run() {} }));
        await apply(pool, [later]);
        const web = newPool(t, database, { user: "web" });
        for (const job of [earlier, later]) assert.ok(await job.enqueue(web, {}, { uniqueKey: "web", delay: 1e7 }));
    });

    await t.test("the commands for production work", async () => {
        await pool.query("UPDATE ruststream_jobs.invoice SET outcome = 'dead' WHERE id = 1");
        assert.match(await shell(monitor), /invoice +\|.*\| +1 \|/);
        assert.deepEqual(await column(pool, "SELECT outcome FROM ruststream_jobs.invoice WHERE id = 1"), [null]);
        await shell(remove);
        assert.deepEqual(await column(pool, "SELECT name FROM ruststream.subscriptions WHERE name = 'invoice'"), []);
    });
});
