// The recommended rules.  The paths are relative to the top of the source tree.
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

const browserFiles = ["src/cli/serve/**"];

export default defineConfig(
    js.configs.recommended,
    { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
    { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
    { files: browserFiles, languageOptions: { globals: globals.browser } },
    { ignores: browserFiles, languageOptions: { globals: globals.node } },
);
