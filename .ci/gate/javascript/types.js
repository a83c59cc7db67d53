// Checks the types of JavaScript files, as `tsc --checkJs --strict` does: node types.js FILE...
// All files are read, for the names that they share, but those that ESLint's configuration ignores aren't checked. tsc
// itself can't do that.

import { ESLint } from 'eslint';
import ts from 'typescript';

const eslint = new ESLint({ overrideConfigFile: '.ci/gate/javascript/eslint.config.js' });
const files = process.argv.slice(2);
const program = ts.createProgram(files, {
  allowJs: true,
  checkJs: true,
  noEmit: true,
  skipLibCheck: true,
  strict: true,
  target: ts.ScriptTarget.ESNext,
  module: ts.ModuleKind.ESNext,
  moduleResolution: ts.ModuleResolutionKind.Bundler,
  typeRoots: ['.ci/gate/javascript/node_modules/@types'],
  types: ['node'],
});
const problems = [];
for (const file of files) {
  if (await eslint.isPathIgnored(file)) continue;
  problems.push(...ts.getPreEmitDiagnostics(program, program.getSourceFile(file)));
}
process.stderr.write(
  ts.formatDiagnostics(problems, {
    getCanonicalFileName: (name) => name,
    getCurrentDirectory: ts.sys.getCurrentDirectory,
    getNewLine: () => '\n',
  }),
);
process.exitCode = problems.length ? 1 : 0;
