//! Chooses the modules that a sandbox imports before it forks, because importing them takes longer
//! than most tests. The choice depends on the tests alone, so earlier completions affect no score.

use tina_reward::code::{Cases, Tests};

/// Each module, with a word of the tests that need it.
const MODULES: [(&str, &str); 5] = [
    ("unittest", "unittest"),
    ("unittest.mock", "mock"),
    ("asyncio", "async"),
    ("numpy", "numpy"),
    ("pandas", "pandas"),
];

pub(crate) fn modules_for(tests: &Tests) -> Vec<&'static str> {
    let Cases::Code(code) = &tests.cases else {
        return Vec::new();
    };
    let mentions = |word: &str| {
        let mut texts = code.iter().chain(&tests.setup);
        texts.any(|text| text.contains(word))
    };

    let mut modules = Vec::new();
    for (module, word) in MODULES {
        if mentions(word) {
            modules.push(module);
        }
    }

    let starts_with_test = code.iter().any(|text| text.starts_with("def test"));
    let has_test_function = starts_with_test || mentions("\ndef test");
    let has_plain_test = mentions("def test") && !mentions("TestCase");
    if mentions("pytest") || has_test_function || has_plain_test {
        // Without pytest, such tests run in unittest.
        modules.retain(|module| *module != "unittest");
        modules.extend(["unittest", "pytest"]);
    }
    modules
}
