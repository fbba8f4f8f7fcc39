// Install the package in each way of docs/node/node.md, and follow its section about bundlers and frameworks.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdir, mkdtemp, readdir, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { applications, basics, blocks, env, newCheckout, shell, writeExamples } from "./guide-tools.ts";
import { column, newDatabase, until } from "./harness.ts";

const home = await mkdtemp(join(tmpdir(), "applications"));
const [checkout, shop] = [join(home, "ruststream"), join(home, "shop")];
after(() => rm(home, { recursive: true }));

const [fromGit] = blocks(basics, "sh");
const [bundle, ...untested] = blocks(applications, "sh");
const write = (name, code) => writeFile(join(shop, name), code);

// A task waits for the test's lock, and then needs the application's pool, which a wrong order has closed by then.
const jobsOf = (release) => `
    import { defineJob } from "pg-ruststream";
    import { pool } from "./db.ts";
    export const invoice = defineJob({
        name: "invoice",
        async run(task) {
            const tx = await task.transaction();
            await tx.query("SELECT pg_advisory_xact_lock(7)");
            await pool.query("SELECT");
            await tx.query("INSERT INTO invoice VALUES (${release})");
        },
    });
    export const jobs = [invoice];`;

// It uses what a bundler or a minifier could break: the SQL script, the version, and the names of classes.
const MAIN = `
    import assert from "node:assert/strict";
    import { drizzle } from "drizzle-orm/node-postgres";
    import { apply, defineJob, Discard, runDueTasks, taskPool } from "pg-ruststream";
    import { pool } from "./db.ts";
    const job = defineJob({
        name: "bundled",
        async run(task) {
            if (task.payload === "discard") throw new Discard();
            if (task.payload === "defer") return task.defer("SELECT $1::date", [new Date()]);
            const db = drizzle(taskPool(task));
            await db.transaction(async (tx) => {
                await tx.execute("SELECT");
                await assert.rejects(db.execute("SELECT"));
            });
        },
    });
    apply(pool, [job]).then(async () => {
        await job.enqueueMany(pool, ["discard", "defer", "drizzle"]);
        assert.deepEqual(await runDueTasks({ pool, jobs: [job] }), { completed: 2, failures: [] });
        assert.equal(new Discard().name, "Discard");
        await pool.end();
    });`;

/** Start a program. */
function launch(t, command) {
    const child = spawn("bash", ["-c", `exec ${command}`], { cwd: shop, env, stdio: ["ignore", "pipe", "pipe"] });
    t.after(() => child.kill("SIGKILL"));
    const exit = once(child, "exit").then(([status, signal]) => signal ?? status);
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (output += text));
    const printed = (pattern) =>
        until(() => pattern.exec(output) ?? (child.exitCode === null ? null : assert.fail(output)));
    return { child, exit, printed };
}

test("each way to install gives a package that has its script", async () => {
    assert.deepEqual(untested, []);
    await newCheckout(checkout);
    await shell("git init -q; git add .; git -c user.name=test -c user.email=test@localhost commit -qm test", checkout);
    await cp(join(import.meta.dirname, "applications"), shop, { recursive: true });
    await shell(fromGit.replace(/git\+\S+/, `git+file://${checkout}`), shop);
    const files = await readdir(join(shop, "node_modules/pg-ruststream/src/node"));
    assert.deepEqual(files.filter((name) => name !== "README.md").sort(), ["dist", "ruststream.sql.js"]);

    const archive = await shell("npm pack --silent", join(checkout, "src/node"));
    const folder = "../ruststream/src/node";
    for (const [index, source] of [`${folder}/${archive.trim()}`, folder, "--install-links ../ruststream"].entries()) {
        const project = join(home, `project${index}`);
        await mkdir(project);
        await shell("git clean -qfdx -e '*.tgz'", checkout);
        await writeFile(
            join(project, "check.mjs"),
            `import "pg-ruststream";
            await import(new URL("../ruststream.sql.js", import.meta.resolve("pg-ruststream")));`,
        );
        await shell(`npm init -y\nnpm install --omit=dev ${source} pg\nnode check.mjs`, project);
    }
    await writeExamples(basics + applications, shop);
    await write("jobs.ts", jobsOf(1));
});

test("bundles work", async (t) => {
    await write("main.ts", MAIN);
    const commands = bundle.replaceAll("\\\n", "").trim().split("\n");
    for (const command of commands) {
        for (const more of ["", "--minify", "--external:pg", "--minify --external:pg"]) {
            const file = /--outfile=(\S+)/.exec(command)[1];
            await t.test(`${file} ${more}`, async (t) => {
                env.DATABASE_URL = `postgresql://app@/${(await newDatabase(t, "plain")).options.database}`;
                await shell(`${command} ${more}\ntimeout 120 node ${file}`, shop);
            });
        }
    }
});

test("applications stop in order", async (t) => {
    const pool = await newDatabase(t, "plain");
    env.DATABASE_URL = `postgresql://app@/${pool.options.database}`;
    await shell("node deploy.ts", shop);
    const enqueue = () => pool.query("SELECT ruststream.publish('ruststream_jobs.invoice', 'null')");
    const takeInvoices = () => column(pool, "DELETE FROM invoice RETURNING purchase_id");

    /** Send SIGTERM while a task runs. Check that the task completes, and return the exit status or the signal. */
    async function terminate({ child, exit, printed }) {
        const blocker = await pool.connect();
        try {
            await blocker.query("SELECT pg_advisory_lock(7)");
            await enqueue();
            await until(async () => (await pool.query("SELECT FROM pg_locks WHERE NOT granted")).rowCount);
            child.kill("SIGTERM");
            await printed(/stopping/);
        } finally {
            blocker.release(true);
        }
        const status = await exit;
        assert.deepEqual(await takeInvoices(), [1]);
        return status;
    }

    await t.test("two copies beside signal-exit", async (t) => {
        await shell("cp -R node_modules/pg-ruststream node_modules/second-copy", shop);
        await write(
            "copies.ts",
            `import * as first from "pg-ruststream";
            import * as second from "second-copy";
            import { onExit } from "signal-exit";
            import { pool } from "./db.ts";
            import { jobs } from "./jobs.ts";
            onExit(() => console.log("cleaned up"));
            setInterval(() => {}, 1000);
            // A job, an outcome and a pool for an ORM pass between the copies.
            const mixed = first.defineJob({
                name: "mixed",
                async run(task) {
                    await first.taskPool(task).query("SELECT");
                    throw new first.Discard();
                },
            });
            await second.apply(pool, [mixed]);
            await mixed.enqueue(pool);
            await first.startWorker({ pool, jobs });
            await second.startWorker({ pool, jobs: [mixed] });
            console.log("started");`,
        );
        const program = launch(t, "node copies.ts");
        await program.printed(/started/);
        await until(async () => (await column(pool, "SELECT outcome FROM ruststream_jobs.mixed"))[0] === "discarded");
        assert.equal(await terminate(program), "SIGTERM");
        await program.printed(/cleaned up/);
    });

    await t.test("hot reloading leaves only the newest worker", async (t) => {
        // Each bundle has its own copy of the package, as after a reload by a development server.
        const build = "npx esbuild reload.ts --bundle --platform=node --format=esm --external:pg --outfile=";
        await write("jobs.ts", jobsOf(0));
        await shell(`${build}old.mjs`, shop);
        await write("jobs.ts", jobsOf(1));
        await shell(`${build}new.mjs`, shop);
        await write(
            "server.mjs",
            `await Promise.all(Array.from({ length: 12 }, (_, n) => import("./old.mjs?" + n)));
            await import("./new.mjs");
            console.log(process.listenerCount("SIGTERM") + " listener");`,
        );
        const program = launch(t, "node server.mjs");
        await program.printed(/^1 listener/m);
        await enqueue();
        assert.deepEqual(await until(async () => (await takeInvoices()).join()), "1");
        program.child.kill("SIGTERM");
        assert.equal(await program.exit, 0);
    });

    await t.test("NestJS", async (t) => {
        await write(
            "nest/main.ts",
            `import { Module } from "@nestjs/common";
            import { NestFactory } from "@nestjs/core";
            import { pool } from "../db.ts";
            import { WorkerService } from "./worker.service.ts";
            @Module({})
            class DatabaseModule {
                onApplicationShutdown() {
                    return pool.end();
                }
            }
            @Module({ imports: [DatabaseModule], providers: [WorkerService] })
            class AppModule {}
            (await NestFactory.createApplicationContext(AppModule)).enableShutdownHooks();
            console.log("started");`,
        );
        await shell(
            `npx tsc --module nodenext --experimentalDecorators --emitDecoratorMetadata \\
                --rewriteRelativeImportExtensions --types node --skipLibCheck --rootDir . --outDir built nest/main.ts`,
            shop,
        );
        const program = launch(t, "node built/nest/main.js");
        await program.printed(/^started/m);
        assert.equal(await terminate(program), "SIGTERM");
    });

    await t.test("Next.js", async (t) => {
        await mkdir(join(shop, "next/app/buy"), { recursive: true });
        await write(
            "next/app/buy/route.js",
            `import { pool } from "../../../db.ts";
            import { invoice } from "../../../jobs.ts";
            export const POST = async () => Response.json(await invoice.enqueue(pool));`,
        );
        const compilerOptions = { allowImportingTsExtensions: true, types: ["node"], module: "preserve" };
        await write("next/tsconfig.json", JSON.stringify({ compilerOptions }));
        await shell("npx next build next", shop);
        const program = launch(t, "node node_modules/next/dist/bin/next start next --hostname 127.0.0.1 --port 0");
        const [url] = await program.printed(/http:\/\/127\.0\.0\.1:\d+/);
        await program.printed(/Ready/);
        assert.ok((await fetch(`${url}/buy`, { method: "POST" })).ok);
        await until(async () => (await takeInvoices()).length);
        assert.equal(await terminate(program), 143);
    });
});
