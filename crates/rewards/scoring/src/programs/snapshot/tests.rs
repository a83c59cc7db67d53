use std::assert_matches;

use super::*;

const PYTHON: &str = "reward = [{kind = 'python', path = 'r.py', function = 'score'}]";

/// A folder with a user's files, and a config whose programs run there.
struct Project {
    folder: tempfile::TempDir,
    config: RunConfig,
}

impl Project {
    fn new(keys: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let text =
            format!("run.name = 't'\nmodel.source = 'hf:a/b'\ndata.source = 'a.jsonl'\n{keys}");
        let mut config = RunConfig::from_toml(&text).unwrap();
        config.working_folder = folder.path().to_owned();
        Self { folder, config }
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn identity(&self) -> ProgramIdentity {
        ProgramSnapshot::take(&self.config).identity
    }

    fn changes_by(&self, name: &str, text: &str) -> Vec<String> {
        let earlier = self.identity();
        self.write(name, text);
        let identity = self.identity();
        let changed = identity.changed_since(&earlier);
        changed.into_iter().map(str::to_owned).collect()
    }
}

#[test]
fn no_earlier_score_stands_for_a_program_whose_imports_can_not_be_listed() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let listed = Project::new(PYTHON);
    let unlisted = Project::new(&PYTHON.replace("path =", "interpreter = 'false', path ="));
    for project in [&listed, &unlisted] {
        project.write("r.py", "def score(): pass");
    }

    let identity = unlisted.identity();
    assert!(!identity.is_confirmed_by(&listed.identity()));
    // The steps of one start still agree with each other.
    assert!(identity.is_confirmed_by(&unlisted.identity()));
}

#[test]
fn an_edit_to_a_module_is_a_change_however_it_is_imported() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    for (code, file) in [
        ("import m", "m.py"),
        ("def score():\n    import m", "m.py"),
        ("import middle", "m.py"),
        (
            "try:\n    from m import *\nexcept ImportError:\n    pass",
            "m.py",
        ),
        ("from pkg import a", "pkg/b.py"),
        ("import pkg.a as a", "pkg/__init__.py"),
        ("from space.deep import m", "space/deep/m.py"),
        (
            "import sys\nsys.path.append('lib')\nimport far",
            "lib/far.py",
        ),
        (
            "import sys\nfrom pathlib import Path\nHERE = Path(__file__).parent\n\
             sys.path.insert(0, str(HERE / 'lib'))\nimport far",
            "lib/far.py",
        ),
        ("import importlib\nm = importlib.import_module('m')", "m.py"),
        (
            "def score(kind):\n    import_module(f'pkg.{kind}')",
            "pkg/b.py",
        ),
        ("def score(kind):\n    __import__(kind)", "m.py"),
        (
            "spec = spec_from_file_location('x', 'lib/far.py')",
            "lib/far.py",
        ),
    ] {
        let project = Project::new(PYTHON);
        project.write("r.py", code);
        project.write("middle.py", "def later():\n    import m, middle");
        project.write("pkg/a.py", "from . import b");
        for name in [
            "m.py",
            "pkg/__init__.py",
            "pkg/b.py",
            "space/deep/m.py",
            "lib/far.py",
        ] {
            project.write(name, "");
        }

        let changes = project.changes_by(file, "EDITED = True");
        let name = file.trim_start_matches("lib/");
        let is_named = |change: &String| change.ends_with(&format!("{name} (reward.0.path)"));
        assert_matches!(&changes[..], [one] if is_named(one), "{code}: {changes:?}");
    }
}

#[test]
fn the_modules_of_commands_and_of_the_advantage_function_count_too() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    for (keys, key) in [
        (
            "reward = [{kind = 'external', command = ['python3', '-u', 'r.py']}]",
            "reward.0.command",
        ),
        (
            "environment.command = ['uv', 'run', 'r.py']",
            "environment.command",
        ),
        (
            "environment.command = ['python3', '-m', 'r']",
            "environment.command",
        ),
        (
            "algorithm.advantage_path = 'r.py'",
            "algorithm.advantage_path",
        ),
    ] {
        let project = Project::new(keys);
        project.write("r.py", "import m");
        project.write("m.py", "");
        assert_eq!(
            project.changes_by("m.py", "A = 1"),
            [format!("m.py ({key})")]
        );
    }
}

#[test]
fn only_the_code_that_a_function_can_reach_is_part_of_its_reward() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let code = "import re\nLIMIT = 1\nOTHER = 2\nTABLE = {}\nTABLE['a'] = 3\n\
                def helper():\n    return LIMIT + 4\n\
                def score():\n    return helper() + 5\n\
                def brevity():\n    import m\n    return OTHER + 6\n\
                @register\ndef plugin():\n    return 7\n";
    let reflective = format!("{code}score = globals()[NAME]\n");
    for (code, old, new, is_change) in [
        (code, "LIMIT = 1", "LIMIT = 0", true),
        (code, "= 3", "= 0", true),
        (code, "+ 4", "+ 0", true),
        (code, "+ 5", "+ 0", true),
        (code, "return 7", "return 0", true),
        (&reflective, "+ 6", "+ 0", true),
        (code, "+ 6", "+ 0", false),
        (code, "OTHER = 2", "OTHER = 0", false),
        (code, "import re\n", "# A comment.\nimport json\n\n", false),
    ] {
        let project = Project::new(PYTHON);
        project.write("r.py", code);
        let changes = project.changes_by("r.py", &code.replace(old, new));
        assert_eq!(changes.len(), usize::from(is_change), "{old}");
    }
}

#[test]
fn a_file_that_the_reward_never_imports_or_writes_itself_is_no_part_of_it() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    for code in [
        "import json",
        "def brevity():\n    import m",
        "if TYPE_CHECKING:\n    import m",
        "def score(text):\n    open('m.py', 'w').write(text)\n    import m",
    ] {
        let project = Project::new(PYTHON);
        project.write("r.py", code);
        project.write("m.py", "");
        assert_eq!(project.changes_by("m.py", "A = 1"), [""; 0], "{code}");
    }
}

#[test]
fn a_module_that_appears_is_a_change_and_a_move_of_the_project_is_none() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let [one, other] = [Project::new(PYTHON), Project::new(PYTHON)];
    for project in [&one, &other] {
        project.write("r.py", "try:\n    import m\nexcept ImportError:\n    pass");
        assert_eq!(project.changes_by("m.py", ""), ["r.py (reward.0.path)"]);
    }
    assert_eq!(one.identity(), other.identity());
}

#[test]
fn only_the_owner_can_read_the_kept_code() {
    let project = Project::new(PYTHON);
    project.write("r.py", "KEY = 'secret'");
    let run_dir = tempfile::tempdir().unwrap();
    let mut snapshot = ProgramSnapshot::take(&project.config);
    project.write("r.py", "");
    snapshot.keep_in(run_dir.path()).unwrap();

    let original = project.folder.path().join("r.py").canonicalize().unwrap();
    let copy = format!("{}{}", snapshot.kept_in().unwrap(), original.display());
    assert_eq!(fs::read_to_string(&copy).unwrap(), "KEY = 'secret'");
    for path in Path::new(&copy).ancestors() {
        if path.starts_with(run_dir.path().join(REWARD_CODE)) {
            let mode = fs::metadata(path).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{}", path.display());
        }
    }
}

/// Returns the programs for which an edit to their file isn't reported as `is_change` says.
fn misjudged<'a>(cases: &[(&'a str, &str)], is_change: bool) -> Vec<&'a str> {
    let mut wrong = Vec::new();
    for (code, file) in cases {
        let project = Project::new(&PYTHON.replace("}]", ", kwargs.rules = 'given.txt'}]"));
        project.write("r.py", code);
        project.write(
            "lib/helper.py",
            "import os\nWORDS = os.path.join(os.path.dirname(__file__), 'words.txt')",
        );
        project.write("config.json", r#"{"words": "listed.txt"}"#);
        project.write(file, "old");
        if project.changes_by(file, "new").is_empty() == is_change {
            wrong.push(*code);
        }
    }
    wrong
}

#[test]
fn an_edit_to_a_data_file_is_a_change_however_its_path_is_made() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let cases = [
        ("RULES = json.load(open('rules.json'))", "rules.json"),
        (
            "def score():\n    return (Path(__file__).parent / 'a' / 'b.txt').read_text()",
            "a/b.txt",
        ),
        (
            "from lib.helper import WORDS\nwords = open(WORDS).read()",
            "lib/words.txt",
        ),
        (
            "def score(kind):\n    return open(f'rules/{kind}.json')",
            "rules/sums.json",
        ),
        ("def score(rules):\n    return open(rules)", "given.txt"),
        (
            "words = open(json.load(open('config.json'))['words'])",
            "listed.txt",
        ),
        (
            "rules = open('rules.json')\ndef score(i):\n    return rules, open(f'{i}.json', 'w')",
            "rules.json",
        ),
        (
            "db = sqlite3.connect('geo.db')\ndb.execute('SELECT 1')",
            "geo.db",
        ),
        ("grader = Grader(config='grader.yaml')", "grader.yaml"),
        (
            "texts = [path.read_text() for path in Path('docs').rglob('*.md')]",
            "docs/a/b.md",
        ),
        (
            "model = pipeline.from_pretrained('./classifier')",
            "classifier/config.json",
        ),
    ];
    assert_eq!(misjudged(&cases, true), [""; 0]);
}

#[test]
fn a_file_that_a_program_writes_or_never_reads_is_no_part_of_it() {
    if !tina_test_support::python_or_skip() {
        return;
    }
    let cases = [
        (
            "def score(text):\n    open('log.txt', 'a').write(text)",
            "log.txt",
        ),
        (
            "db = sqlite3.connect('c.db')\ndb.execute('INSERT INTO t VALUES (1)')",
            "c.db",
        ),
        ("seen = SqliteDict('c.db')", "c.db"),
        ("load_dotenv('.env')", ".env"),
        ("logging.basicConfig(filename='reward.log')", "reward.log"),
        (
            "CACHE = Path('c.json')\nseen = CACHE.read_text()\nCACHE.write_text(seen)",
            "c.json",
        ),
        (
            "def note(path):\n    return open(path, mode='w')\nnote('out.txt')",
            "out.txt",
        ),
        ("def score():\n    return os.path.exists('stop')", "stop"),
        ("def score(a, b):\n    return open(f'{a}.{b}')", "notes.txt"),
        ("def other():\n    return open('rules.json')", "rules.json"),
    ];
    assert_eq!(misjudged(&cases, false), [""; 0]);
}
