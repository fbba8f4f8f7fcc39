// The facts that the package's build repeats from other files.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { test } from "node:test";
import atTop from "../../package.json" with { type: "json" };
import manifest from "../../src/node/package.json" with { type: "json" };
import script from "../../src/node/ruststream.sql.js";

test("the package has the same script of the plain SQL edition as make", () => {
    const options = { cwd: join(import.meta.dirname, "../.."), encoding: "utf8", maxBuffer: Infinity };
    const expected = execFileSync("make", ["-s", "--no-print-directory", "print-plain"], options).split("\n");
    const lines = script.split("\n");
    for (const [index, line] of expected.entries()) assert.equal(lines[index], line);
    assert.equal(lines.length, expected.length);
});

test("the package.json at the top describes the package in src/node", () => {
    const moved = JSON.parse(JSON.stringify(atTop).replaceAll("src/node/", ""));
    const { description, scripts } = moved;
    const expected = { ...manifest, description, private: true, scripts };
    delete expected.devDependencies;
    assert.deepEqual([moved, scripts.prepare], [expected, manifest.scripts.prepare]);
});
