// Follow docs/node/node.md as a new user: install the package from a checkout, and run the examples.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { apply, defineJob } from "../../src/node/src/index.ts";
import { basics, blocks, env, newCheckout, shell as shellIn, top, writeExamples } from "./guide-tools.ts";
import { asSuperuser, column, newPool, testEditions, until } from "./harness.ts";

const home = await mkdtemp(join(tmpdir(), "guide"));
const shop = join(home, "shop");
after(() => rm(home, { recursive: true }));

const pages = basics + (await readFile(join(top, "src/node/README.md"), "utf8"));
// applications.test.ts runs the first command, which installs from a git URL.
const [, fromFolder, setup, firstTask, typeCheck, unitTests, grant, monitor, remove, ...untested] = blocks(pages, "sh");

const shell = (script) => shellIn(script, shop);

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

test("a checkout installs into an empty project, with its types", async () => {
    assert.deepEqual(untested, []);
    await newCheckout(join(home, "ruststream"));
    await mkdir(shop);
    await shell(fromFolder + setup);

    await writeExamples(pages, shop);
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
