import js from '@eslint/js';
import globals from 'globals';

export default [
  // Files that are older than this check. Take one out when you rewrite it; don't add any.
  {
    ignores: [
      'crates/dashboard/web/{completions,config,data,page,problems}.js',
      'crates/dashboard/web/uplot/*.js',
    ],
  },
  js.configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
  {
    // The page's scripts are joined into one, so each uses names that others declare; tsc finds undeclared ones.
    files: ['crates/dashboard/web/*.js'],
    languageOptions: { sourceType: 'script' },
    rules: { 'no-undef': 'off', 'no-unused-vars': ['error', { vars: 'local' }] },
  },
];
