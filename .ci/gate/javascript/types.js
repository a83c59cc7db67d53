// Checks the types of JavaScript files, as `tsc --checkJs --strict` does: node types.js FILE...
// All files are read, for the names that they share, but those that ESLint's configuration ignores aren't checked. tsc
// itself can't do that.

import { ESLint } from 'eslint';
import { API, formatDiagnostics, ModuleKind, ModuleResolutionKind, ScriptTarget } from 'typescript/sync';

const eslint = new ESLint({ overrideConfigFile: '.ci/gate/javascript/eslint.config.js' });
const files = process.argv.slice(2);

using api = new API({ cwd: process.cwd() });
const program = api.createProgram(files, {
  allowJs: true,
  checkJs: true,
  noEmit: true,
  skipLibCheck: true,
  strict: true,
  target: ScriptTarget.ESNext,
  module: ModuleKind.ESNext,
  moduleResolution: ModuleResolutionKind.Bundler,
  typeRoots: ['.ci/gate/javascript/node_modules/@types'],
  types: ['node'],
});

const problems = [...program.getProgramDiagnostics(), ...program.getGlobalDiagnostics()];
for (const file of files) {
  if (await eslint.isPathIgnored(file)) continue;
  problems.push(...program.getSyntacticDiagnostics(file), ...program.getSemanticDiagnostics(file));
}
process.stderr.write(formatDiagnostics(problems, program));
process.exitCode = problems.length ? 1 : 0;
