//! Checks that what works in an interpreter also works in its sandbox.

use std::{os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use super::*;

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn the_standard_library_and_installed_packages_work() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    for statement in [
        "import sqlite3, ssl, lzma, bz2, zlib, decimal, hashlib, uuid",
        "import numpy",
        "import asyncio; asyncio.run(asyncio.sleep(0))",
        "import zoneinfo; zoneinfo.ZoneInfo('Europe/Paris')",
        "import tempfile; tempfile.TemporaryFile()",
    ] {
        if works_outside(statement) {
            let code = format!("```\n{statement}\n{ADD}\n```");
            let results = run(&sandbox, &code, &assertions()).await.unwrap();
            assert_eq!(results.first_failure, None, "{statement}");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn a_program_may_open_its_streams_by_any_name() {
    let Some(sandbox) = open(Code::default()).await else {
        return;
    };
    let row = json!({"tests": {"inputs": ["1 2\n"], "outputs": ["3"]}});
    for program in [
        "print(sum(map(int, open(0).read().split())))",
        "print(sum(map(int, open('/dev/stdin').read().split())))",
        "import pathlib\nprint(sum(map(int, pathlib.Path('/dev/stdin').read_bytes().split())))",
        "out = open('/dev/stdout', 'w')\nout.write(str(sum(map(int, input().split()))))",
    ] {
        let code = format!("```\n{program}\n```");
        assert_eq!(counts(&sandbox, &code, &row).await, [1, 0], "{program}");
    }
}

/// Returns the keys for a script that starts the interpreter with a folder at the start of a variable.
fn with_variable(folder: &Path, name: &str, value: &Path) -> Code {
    let script = folder.join("python");
    let text = format!(
        "#!/bin/sh\n{name}={value:?}${{{name}:+:${name}}} exec {:?} \"$@\"\n",
        interpreter()
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    Code {
        interpreter: script.to_str().unwrap().to_owned(),
        ..Code::default()
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn the_users_site_packages_can_be_imported_but_not_replaced() {
    // A virtual environment has no such packages.
    if !works_outside("import site; assert site.ENABLE_USER_SITE") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let keys = with_variable(
        folder.path(),
        "PYTHONUSERBASE",
        &folder.path().join("local"),
    );
    let mut command = Command::new(&keys.interpreter);
    let site = command
        .args(["-m", "site", "--user-site"])
        .output()
        .unwrap();
    let site = Path::new(str::from_utf8(&site.stdout).unwrap().trim());
    fs::create_dir_all(site).unwrap();
    fs::write(site.join("adding.py"), ADD).unwrap();
    let Some(sandbox) = open(keys).await else {
        return;
    };

    let code = "from adding import add";
    assert_eq!(counts(&sandbox, code, &assertions()).await, [2, 0]);
    let renaming = format!(
        "import os\nos.rename({:?}, '/tmp/moved')\n{ADD}",
        folder.path()
    );
    assert_eq!(counts(&sandbox, &renaming, &assertions()).await[0], 0);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: bubblewrap")]
async fn only_the_libraries_of_the_library_path_are_visible() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("libown.so.1"), "").unwrap();
    fs::write(folder.path().join("answers.json"), "").unwrap();
    let Some(sandbox) = open(with_variable(
        folder.path(),
        "LD_LIBRARY_PATH",
        folder.path(),
    ))
    .await
    else {
        return;
    };
    let code = "import os\nfiles = os.listdir(os.environ['LD_LIBRARY_PATH'].split(':')[0])";
    let row = json!({"tests": "assert files == ['libown.so.1']"});
    assert_eq!(counts(&sandbox, code, &row).await, [1, 0]);
}
