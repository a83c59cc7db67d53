import js from '@eslint/js';
import globals from 'globals';

export default [
  // This is a library, as its authors have released it.
  { ignores: ['crates/commands/dashboard/web/uplot/*.js'] },
  js.configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
  {
    // The page's scripts are joined into one, so each uses names that others declare; tsc finds undeclared ones.
    files: ['crates/commands/dashboard/web/*.js'],
    languageOptions: { sourceType: 'script' },
    rules: { 'no-undef': 'off', 'no-unused-vars': ['error', { vars: 'local' }] },
  },
];
