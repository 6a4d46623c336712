import js from "@eslint/js";

// The type checker knows the globals of a browser, and reports all others.
export default [js.configs.recommended, { rules: { "no-undef": "off" } }];
