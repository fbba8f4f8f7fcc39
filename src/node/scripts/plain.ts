/**
 * Write the script of the plain SQL edition as a module, which a bundler can include.
 *
 * npm runs this on the user's machine, which may lack make, sed and awk. So it repeats print_plain of the Makefile and
 * the SQL part of src/options.awk. test/node/package.test.ts checks that both give the same text.
 */
import { hash } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";

// Git can check the files out with CRLF.
const read = (path: string) =>
    readFileSync(new URL(`../../../${path}`, import.meta.url), "utf8").replaceAll("\r\n", "\n");

function find(pattern: RegExp, text: string) {
    const found = pattern.exec(text)?.[1];
    if (found === undefined) throw new Error(`the source has no text that matches ${pattern}`);
    return found;
}

/** Return the rows of ruststream_internal.options(). */
function optionRows() {
    const literal = (text?: string) => (text === undefined ? "NULL" : `'${text}'`);
    const declarations = read("src/options.txt").match(/^[^# \n].*/gm) ?? [];
    return declarations.flatMap((line) => {
        const [name, type, initial, allowed, functions, editions = "", ...labels] = line.split(/ *\| */);
        if (!/all|extension|plain/.test(editions)) return [];
        const forSchedules = /^schedule default: ?(.*)/m.exec(labels.join("\n"))?.[1];
        const range = allowed ? `{${allowed}}` : undefined;
        const values = [name, type, initial || undefined, range, `{${functions}}`, forSchedules];
        return `(${values.map(literal).join(", ")})`;
    });
}

const script = read("src/sql/plain.list")
    .trim()
    .split(/\s+/)
    .map((file) => read(`src/sql/${file}`))
    .join("")
    .replaceAll("@VERSION@", find(/^default_version *= *'(.*)'/m, read("ruststream.control")))
    .replace(/^\t-- @OPTIONS@$/m, () => `\t${optionRows().join("\n\t, ")}`);
const body = find(/^AS \$install\$$(.*?^END) \$install\$/ms, script);
const complete = script.replaceAll("@CHECKSUM@", hash("sha256", body.replace(/[ \t\n]/g, "")));

writeFileSync(new URL("../ruststream.sql.js", import.meta.url), `export default ${JSON.stringify(complete)};\n`);
