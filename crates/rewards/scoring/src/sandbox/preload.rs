//! Chooses the modules that a sandbox imports before it forks, because importing them takes longer
//! than most tests. The choice depends on one completion and its tests, so no other affects its score.

use tina_reward::code::{Cases, Tests};

/// The packages that are slow to import, in the solution's process as well as in that of the tests.
const PACKAGES: [&str; 2] = ["numpy", "pandas"];
/// Each module of the standard library, with a word of the tests that need it.
const MODULES: [(&str, &str); 3] = [
    ("unittest.mock", "mock"),
    ("asyncio", "async"),
    ("tempfile", "tempfile"),
];

pub(crate) fn modules_for(blocks: &[String], tests: &Tests) -> Vec<&'static str> {
    let code = match &tests.cases {
        Cases::Code(code) => &code[..],
        Cases::Stdin(_) | Cases::Calls(_) => &[],
    };
    let tests_mention = |word: &str| contains(code, word) || contains(&tests.setup, word);

    let mut modules = Vec::new();
    for package in PACKAGES {
        if tests_mention(package) || contains(blocks, package) {
            modules.push(package);
        }
    }
    for (module, word) in MODULES {
        if tests_mention(word) {
            modules.push(module);
        }
    }

    let starts_with_test = code.iter().any(|text| text.starts_with("def test"));
    let has_test_function = starts_with_test || tests_mention("\ndef test");
    let has_plain_test = tests_mention("def test") && !tests_mention("TestCase");
    if tests_mention("pytest") || has_test_function || has_plain_test {
        // Without pytest, such tests run in unittest.
        modules.extend(["unittest", "pytest"]);
    } else if tests_mention("unittest") {
        modules.push("unittest");
    }
    modules
}

fn contains(texts: &[String], word: &str) -> bool {
    texts.iter().any(|text| text.contains(word))
}
