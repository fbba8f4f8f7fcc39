// What the tests of the guide share.
import { execFile } from "node:child_process";
import { cp, mkdir, readFile, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import pinned from "./libraries/package.json" with { type: "json" };

export const top = join(import.meta.dirname, "../..");

const page = await readFile(join(top, "docs/node/node.md"), "utf8");
/** The section that applications.test.ts follows, and the others. */
export const applications = /^## Bundlers and frameworks\n.*?(?=^## )/ms.exec(page)[0];
export const basics = page.replace(applications, "");

export const blocks = (text, language) =>
    [...text.matchAll(/^```(\w*)\n(.*?)^```$/gms)].filter((block) => block[1] === language).map((block) => block[2]);

// Without NODE_TEST_CONTEXT, the guide's "node --test" does not take itself for a part of this run.
export const env = {
    ...process.env,
    NODE_TEST_CONTEXT: undefined,
    NEXT_TELEMETRY_DISABLED: "1",
    npm_config_audit: "false",
    npm_config_prefer_offline: "true",
};

/** Run commands, and return their output.  npm gets the versions that the other tests use. */
export async function shell(script, cwd) {
    const pin = (word) => (pinned.dependencies[word] ? `${word}@${pinned.dependencies[word]}` : word);
    const commands = script.replace(/^npm install .*/gm, (line) => line.split(" ").map(pin).join(" "));
    return (await promisify(execFile)("bash", ["-e", "-c", `exec </dev/null\n${commands}`], { cwd, env })).stdout;
}

/** Write each TypeScript example of a text into the file that its first line names. */
export async function writeExamples(text, directory) {
    for (const code of blocks(text, "ts")) {
        const path = join(directory, /^\/\/ (\S+)\n/.exec(code)[1]);
        await mkdir(dirname(path), { recursive: true });
        await writeFile(path, code);
    }
}

/** Make a checkout in which nothing is built.  It has no Makefile, because a user may lack make. */
export async function newCheckout(path) {
    const filter = (source) => !/\/(node_modules|dist|ruststream\.sql\.js|.*\.tgz)$/.test(source.slice(top.length));
    const sources = ["src/node", "src/options.txt", "src/sql", "src/derive/sql"];
    for (const name of [".gitignore", "LICENSE", "package.json", "ruststream.control", ...sources])
        await cp(join(top, name), join(path, name), { recursive: true, filter });
}
