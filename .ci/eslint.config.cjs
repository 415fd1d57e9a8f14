// ESLint's recommended rules. The console's modules run in a browser, all other scripts in Node.js.
const js = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "frontends/console/web/**";

module.exports = [
  js.configs.recommended,
  { files: [CONSOLE], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.node } },
];
