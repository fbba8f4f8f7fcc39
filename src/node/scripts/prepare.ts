/** Build the package. npm runs this before it packs the package, or installs it from a git URL or from a folder. */
import { execSync } from "node:child_process";
import { existsSync, rmSync } from "node:fs";
import { join } from "node:path";
import "./plain.ts";

// The standard output belongs to npm, which prints the name of the archive there.
const run = (command: string) => execSync(command, { stdio: ["ignore", process.stderr, process.stderr] });

process.chdir(join(import.meta.dirname, ".."));
// npm installs no dependencies for a folder that it links, so this also provides the pg that such a package imports.
// The options override those of the user's command, which npm passes on in the environment.
if (!existsSync("node_modules/typescript"))
    run("npm ci --prefix . --global=false --dry-run=false --include=dev --ignore-scripts --no-audit --no-fund");
rmSync("dist", { recursive: true, force: true });
run("node node_modules/typescript/bin/tsc");
