import js from "@eslint/js";
import globals from "globals";

export default [
  // `scripts/lint` picks the files. Without this, ESLint would skip those that have no extension.
  { files: ["**/!(*.*)"] },
  js.configs.recommended,
  // We have both pages and scripts, and a file's name does not say which it is.
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
];
